//! The coordinator's configuration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use steading_cas::{Origin, OriginError};
use steading_core::FEATURE_LEVEL;
use steading_model::limits::FINISHED_RUNS_MAX;
use steading_pipeline::Alone;
use steading_proto::endpoint::Endpoint;
use steading_proto::forge::Url;
use steading_proto::tls;
use tonic::codegen::http::Uri;

/// Smallest segment of the write-ahead log, bytes. One is made larger where a frame needs that.
const SEGMENT_BYTES_MIN: u64 = 128 << 10;
/// Largest segment, bytes: it is preallocated, and a start reads the last one whole.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// Largest ballast, bytes.
const BALLAST_BYTES_MAX: u64 = 16 << 30;
/// Smallest store that can hold one run's source and results, bytes.
const STORE_BYTES_MIN: u64 = 64 << 20;

/// The coordinator's configuration file (JSON).
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Everything that outlives the process. One coordinator at a time.
    pub data_dir: PathBuf,
    /// Size of one segment of the write-ahead log, bytes. Preallocated, so that an
    /// append needs no change of the file's metadata.
    pub segment_bytes: u64,
    /// The blobs' bound, bytes; where less fits until the disk is low, three quarters of that. Least recently used go first.
    pub store_bytes_max: u64,
    /// Memory for blobs on their way in or out over TLS, bytes. What does not fit waits for its turn.
    pub transfer_bytes_max: u64,
    /// Clients put source trees straight into this process' store, so that a
    /// submission's tree need not be walked to know that it is complete.
    pub sources_are_local: bool,
    /// Ended runs that are still known, no more than by default; the oldest go first.
    pub finished_runs_kept: usize,
    /// A CA of the operator's, instead of one that is made on the first start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<GivenCa>,
    /// With less than this free on its disk, bytes, a coordinator leads no more and takes no
    /// submissions, and with an eighth of it it stops. Zero: it never looks. None: a tenth
    /// and a fiftieth of the disk, but no more than 4 GiB and 512 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_low_bytes: Option<u64>,
    /// Kept free, bytes, so that a coordinator whose disk ran full can start and compact its
    /// log. Zero: nothing is.
    pub ballast_bytes: u64,
    /// How long a job stays in the queue that no agent which is known could ever run,
    /// milliseconds; then it fails with class `config`. That it waits so is told at once.
    pub unplaceable_ms: u64,
    /// How long an agent may be away before it is taken to be gone for good, milliseconds.
    pub agent_away_ms: u64,
    /// Where blobs and results of actions are durable. None: in this coordinator's own
    /// store, which several coordinators cannot share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object_store: Option<ObjectStore>,
    /// For how long a result of an action stays there after its last use, milliseconds: two days at least.
    pub results_kept_ms: u64,
    /// The leader does not collect there once a day, but only for `stead cache gc --delete`.
    pub collect_by_hand: bool,
    /// Where the leader writes backups. None: it takes none by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_store: Option<ObjectStore>,
    /// One backup is taken in each period of so many milliseconds: a second to a day.
    pub backup_period_ms: u64,
    /// An RSA public key, PEM, which seals the key for secrets into each of these backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_key_file: Option<PathBuf>,
    /// For how long an upgrade can be taken back once the last coordinator has it, milliseconds.
    pub upgrade_grace_ms: u64,
    /// By pool, what one slot costs in an hour, in any one currency.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub slot_hour_prices: BTreeMap<String, serde_json::Number>,
    /// By project, what its jobs may cost in a month before its submissions are refused.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub monthly_caps: BTreeMap<String, serde_json::Number>,
    /// Where other coordinators reach this one. None: as it was told before, or nowhere,
    /// and then it stays alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Coordinators of the group that an empty directory joins. One that has joined
    /// keeps to its group.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub join: Vec<String>,
    /// The token that gets it a certificate first, where the others want one.
    /// Never printed.
    #[serde(skip_serializing)]
    pub join_token: Option<String>,
    /// An empty directory finds the others through the object store, or founds the farm if none is
    /// there: all coordinators are started alike.
    pub discover: bool,
    /// An empty directory may found a farm though the object store has things of another one.
    pub another_farm: bool,
    /// Where the leader makes the pods of agents. None: somebody else starts them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pools: Option<PoolsSetting>,
    /// Where the keys are published that sign the identity tokens of jobs. None: they get none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// Where browsers and forges reach the farm: `https://HOST[:PORT]`. None: there is no page, and no hook is made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_url: Option<String>,
    /// The hosts that whoever manages a project may send webhooks to: `HOST[:PORT]` by HTTPS, or `http://HOST[:PORT]`. Admins may name any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notify_hosts: Vec<String>,
    /// For how long a status may still reach its forge of which no answer was heard, milliseconds. After that
    /// the last one is told again.
    pub status_in_doubt_ms: u64,
    /// It is a person's own machine, with one run at a time.
    #[serde(skip)]
    pub alone: Option<Alone>,
    /// There, so many slots of its one agent are given out only while jobs are short.
    #[serde(skip)]
    pub slots_for_short_jobs: u32,
    /// The newest feature level that this version knows. No setting, but what the program is.
    #[serde(skip)]
    pub feature_level: u32,
}

/// The files of a CA, PEM.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GivenCa {
    /// Its certificate, then those of the CAs above it, if others are to follow a chain.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// Where the pools of a farm are.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolsSetting {
    /// Of the PodTemplates, their pods, and the Secret of their token.
    pub namespace: String,
    /// `https://HOST:PORT` of the API server. None: that of the cluster that this process is in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// A folder with `token` and `ca.crt`. None: those of this pod's service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<PathBuf>,
}

impl PoolsSetting {
    /// `HOST:PORT` of the API server.
    ///
    /// # Errors
    ///
    /// The setting makes no sense, or names no server outside of a cluster.
    pub(crate) fn authority(&self) -> anyhow::Result<String> {
        let namespace = &self.namespace;
        ensure!(
            is_label(namespace),
            "the pools' namespace is `{namespace}`, want a namespace's name"
        );
        let of_pod = || {
            let host = std::env::var("KUBERNETES_SERVICE_HOST").ok()?;
            let host = if host.contains(':') { format!("[{host}]") } else { host };
            Some(format!("https://{host}:{}", std::env::var("KUBERNETES_SERVICE_PORT").ok()?))
        };
        let server = self.server.clone().or_else(of_pod).context(
            "pools want Kubernetes, and this is no pod: say --kubernetes and --kubernetes-account",
        )?;
        Ok(tls::authority(&server)?)
    }
}

/// Where blobs are durable: exactly one of `directory` and `bucket`.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObjectStore {
    /// A directory that every coordinator sees.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<PathBuf>,
    /// `gs://NAME` or `s3://NAME`. Who we are there comes from the environment, as the
    /// cloud's own tools have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// Before every object of the bucket.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
}

impl ObjectStore {
    /// Of what a person writes: a directory, or `gs://NAME/PREFIX` or `s3://NAME/PREFIX`.
    pub fn from_text(text: &str) -> Self {
        match text.split_once("://") {
            Some((scheme, rest)) => {
                let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let bucket = Some(format!("{scheme}://{name}"));
                Self { bucket, prefix: prefix.to_owned(), directory: None }
            }
            None => Self { directory: Some(text.into()), ..Self::default() },
        }
    }

    fn validate(&self, name: &str) -> anyhow::Result<()> {
        match (&self.directory, &self.bucket) {
            (Some(dir), None) if dir.as_os_str().is_empty() || !self.prefix.is_empty() => {
                bail!("`{name}` wants a directory's path, and no prefix beside it")
            }
            (Some(_), None) => Ok(()),
            (None, Some(url)) if url.starts_with("gs://") || url.starts_with("s3://") => Ok(()),
            (None, Some(url)) => bail!("`{name}.bucket` is `{url}`, want gs://… or s3://…"),
            _ => bail!("`{name}` wants either `directory` or `bucket`"),
        }
    }

    /// Opens it. Blocks.
    pub(crate) fn open(&self) -> Result<Origin, OriginError> {
        match (&self.directory, &self.bucket) {
            (Some(dir), _) => Origin::directory(dir),
            (None, bucket) => Origin::bucket(bucket.as_deref().unwrap_or_default(), &self.prefix),
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self::new("")
    }
}

impl Config {
    /// The defaults, for this data directory.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            segment_bytes: 64 << 20,
            store_bytes_max: 50 << 30,
            transfer_bytes_max: 1 << 30,
            sources_are_local: false,
            finished_runs_kept: FINISHED_RUNS_MAX,
            ca: None,
            disk_low_bytes: None,
            ballast_bytes: 64 << 20,
            agent_away_ms: 3_600_000,
            // A day, as GitHub gives a job that waits for a runner of one's own.
            unplaceable_ms: 24 * 3_600_000,
            object_store: None,
            results_kept_ms: 30 * 86_400_000,
            collect_by_hand: false,
            slot_hour_prices: BTreeMap::new(),
            monthly_caps: BTreeMap::new(),
            backup_store: None,
            backup_period_ms: 3_600_000,
            recovery_key_file: None,
            upgrade_grace_ms: 24 * 3_600_000,
            advertise: None,
            join: Vec::new(),
            join_token: None,
            discover: false,
            another_farm: false,
            pools: None,
            issuer: None,
            http_url: None,
            notify_hosts: Vec::new(),
            status_in_doubt_ms: 60_000,
            alone: None,
            slots_for_short_jobs: 0,
            feature_level: FEATURE_LEVEL,
        }
    }

    /// Whether other coordinators can have what this one takes. Without it a coordinator
    /// stays alone.
    pub const fn shares_origin(&self) -> bool {
        self.object_store.is_some()
    }

    /// Reads and checks a configuration file. `data_dir`: in place of the one that it may name.
    ///
    /// # Errors
    ///
    /// The file cannot be read, is no JSON object of this shape, or has a value
    /// outside its bounds; each says which and what is wanted.
    pub fn load(path: &Path, data_dir: Option<PathBuf>) -> anyhow::Result<Self> {
        let text = std::fs::read(path).with_context(|| format!("read `{}`", path.display()))?;
        let mut json = serde_json::Deserializer::from_slice(&text);
        let parse = || format!("parse `{}`", path.display());
        let mut config: Self = serde_path_to_error::deserialize(&mut json).with_context(parse)?;
        json.end().with_context(parse)?;
        config.data_dir = data_dir.unwrap_or(config.data_dir);
        config.validate().with_context(|| format!("check `{}`", path.display()))?;
        Ok(config)
    }

    /// Checks every bound.
    ///
    /// # Errors
    ///
    /// The first value outside its bounds.
    pub fn validate(&self) -> anyhow::Result<()> {
        if self.data_dir.as_os_str().is_empty() {
            bail!("`data_dir` is missing or empty, want a directory");
        }
        within("segment_bytes", self.segment_bytes, SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX)?;
        within("store_bytes_max", self.store_bytes_max, STORE_BYTES_MIN, u64::MAX)?;
        within(
            "transfer_bytes_max",
            self.transfer_bytes_max,
            steading_cas::budget::BYTES_MIN,
            u64::MAX,
        )?;
        if let Some(object_store) = &self.object_store {
            object_store.validate("object_store")?;
        } else if self.discover {
            bail!("`discover` wants `object_store`: coordinators find each other there");
        }
        if let Some(backup_store) = &self.backup_store {
            backup_store.validate("backup_store")?;
            if self.backup_store == self.object_store {
                bail!("`backup_store` is `object_store`: name a place that is not lost with it");
            }
        } else if self.recovery_key_file.is_some() {
            bail!("`recovery_key_file` wants `backup_store`: it seals what is written there");
        }
        if let Some(issuer) = &self.issuer {
            check_issuer(issuer)?;
            if issuer.ends_with('/') {
                bail!("`issuer` ends in `/`: leave that out, here and for the clouds");
            }
        }
        let is_origin = |url: &String| {
            url.parse::<Url>().is_ok_and(|it| {
                it.scheme().starts_with("http") && it.origin().ascii_serialization() == *url
            })
        };
        if let Some(url) = self.http_url.as_ref().filter(|url| !is_origin(url)) {
            bail!(
                "`http_url` is `{url}`, want https://HOST or https://HOST:PORT, in lower case and without a path"
            );
        }
        within("status_in_doubt_ms", self.status_in_doubt_ms, 0, 3_600_000)?;
        let mut amounts = self.slot_hour_prices.iter().chain(&self.monthly_caps);
        if let Some((name, amount)) = amounts.find(|(_, amount)| amount.as_f64() < Some(0.0)) {
            bail!("the price or cap of `{name}` is {amount}, want 0 or more");
        }
        if self.slot_hour_prices.is_empty() && !self.monthly_caps.is_empty() {
            bail!("`monthly_caps` wants `slot_hour_prices`: without them nothing costs anything");
        }
        within("backup_period_ms", self.backup_period_ms, 1_000, 24 * 3_600_000)?;
        for endpoint in self.advertise.iter().chain(&self.join) {
            endpoint.parse::<Endpoint>()?;
        }
        self.pools.as_ref().map(PoolsSetting::authority).transpose()?;
        within("ballast_bytes", self.ballast_bytes, 0, BALLAST_BYTES_MAX)?;
        // A result's date is renewed once a day.
        within("results_kept_ms", self.results_kept_ms, 2 * 86_400_000, u64::MAX)?;
        within("agent_away_ms", self.agent_away_ms, 1, u64::MAX)?;
        within("unplaceable_ms", self.unplaceable_ms, 1, u64::MAX)?;
        let kept = self.finished_runs_kept as u64;
        within("finished_runs_kept", kept, 1, FINISHED_RUNS_MAX as u64)
    }
}

/// Whether this can be what tokens have as `iss`.
///
/// # Errors
///
/// What is wanted instead.
pub(crate) fn check_issuer(url: &str) -> anyhow::Result<()> {
    let uri: Uri = url.parse().unwrap_or_default();
    let is_here = matches!(uri.host(), Some("127.0.0.1" | "localhost" | "[::1]"));
    let is_safe = uri.scheme_str() == Some("https") || uri.scheme_str() == Some("http") && is_here;
    ensure!(
        is_safe && !url.contains(['?', '#', '@']),
        "`{url}` is no issuer: want https://HOST[/PATH]"
    );
    Ok(())
}

/// Whether it may be a part of a host's name.
pub(crate) fn is_label(text: &str) -> bool {
    let is_allowed = |it: u8| it.is_ascii_lowercase() || it.is_ascii_digit() || it == b'-';
    !text.is_empty() && text.bytes().all(is_allowed)
}

fn within(name: &str, value: u64, min: u64, max: u64) -> anyhow::Result<()> {
    if value < min || value > max {
        let up = if max == u64::MAX { "or more".to_owned() } else { format!("to {max}") };
        bail!("`{name}` is {value}, want {min} {up}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_says_what_is_wrong_with_it() {
        check(r#"{"data_dir": "/d"}"#, "ok");
        check(r#"{"data_dir": ""}"#, "`data_dir` is missing or empty, want a directory");
        check(
            r#"{"data_dir": "/d", "segment_bytes": 1}"#,
            "`segment_bytes` is 1, want 131072 to 1073741824",
        );
        check(
            r#"{"data_dir": "/d", "store_bytes_max": 0}"#,
            "`store_bytes_max` is 0, want 67108864 or more",
        );
        let object_store =
            |value: &str| format!(r#"{{"data_dir": "/d", "object_store": {value}}}"#);
        check(&object_store(r#"{"directory": "/o"}"#), "ok");
        check(&object_store(r#"{"bucket": "s3://b", "prefix": "farm"}"#), "ok");
        check(&object_store("{}"), "wants either `directory` or `bucket`");
        check(&object_store(r#"{"bucket": "b"}"#), "is `b`, want gs://… or s3://…");
        check(&object_store(r#"{"directory": "/o", "prefix": "p"}"#), "no prefix beside it");
        check(r#"{"data_dir": "/d", "join": ["unix:/a"], "advertise": "unix:/b"}"#, "ok");
        check(r#"{"data_dir": "/d", "slot_hour_prices": {"p": -0.5}}"#, "`p` is -0.5, want 0 or");
        check(r#"{"data_dir": "/d", "monthly_caps": {"p": 5}}"#, "wants `slot_hour_prices`");
        let twice = r#"{"directory": "/o"}, "backup_store": {"directory": "/o"}"#;
        check(&object_store(twice), "`backup_store` is `object_store`");
        check(r#"{"data_dir": "/d", "backup_store": {}}"#, "`backup_store` wants either");
        check(r#"{"data_dir": "/d", "recovery_key_file": "k"}"#, "wants `backup_store`");
        check(r#"{"data_dir": "/d", "transfer_bytes_max": 9}"#, "is 9, want 67108864 or more");
        check(r#"{"data_dir": "/d", "backup_period_ms": 0}"#, "is 0, want 1000 to");
        check(r#"{"data_dir": "/d", "advertise": "b"}"#, "`b` is no endpoint");
        check(&object_store(r#"{"bucket": 1}"#), "object_store.bucket: invalid type: integer `1`");
        check(r#"{"data_dir": "/d"} {}"#, "trailing characters");
        check(r#"{"data_dir": "/d", "segments": 1}"#, "unknown field `segments`");
    }

    #[test]
    fn an_object_store_is_a_directory_or_a_bucket() {
        for (text, directory, bucket, prefix) in [
            ("/o", Some("/o"), None, ""),
            ("o/p", Some("o/p"), None, ""),
            ("s3://b", None, Some("s3://b"), ""),
            ("gs://b/farm/one", None, Some("gs://b"), "farm/one"),
        ] {
            let got = ObjectStore::from_text(text);
            assert_eq!(got.directory.as_deref(), directory.map(Path::new), "{text}");
            assert_eq!((got.bucket.as_deref(), got.prefix.as_str()), (bucket, prefix), "{text}");
        }
    }

    fn check(text: &str, want: &str) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("coordinator.json");
        std::fs::write(&path, text).unwrap();
        match Config::load(&path, None) {
            Ok(_) => assert_eq!(want, "ok", "{text} was accepted"),
            Err(error) => {
                let error = format!("{error:#}");
                assert!(error.contains(want), "{text}: {error}");
            }
        }
    }
}
