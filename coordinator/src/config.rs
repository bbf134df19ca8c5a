//! The coordinator's configuration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use steading_cas::{DurableStore, DurableStoreError};
use steading_core::FEATURE_LEVEL;
use steading_model::limits::FINISHED_RUNS_MAX;
use steading_planner::LocalMachine;
use steading_proto::endpoint::Endpoint;
use steading_proto::forge::Url;
use steading_proto::tls;
use tonic::codegen::http::Uri;

/// Minimum size of a write-ahead log segment, in bytes. A segment grows beyond its configured size
/// if a single frame requires it.
const SEGMENT_BYTES_MIN: u64 = 128 << 10;
/// Maximum size of a segment, in bytes. Segments are preallocated, and startup reads the last
/// segment in full.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// Maximum size of the ballast file, in bytes.
const BALLAST_BYTES_MAX: u64 = 16 << 30;
/// Minimum store size, in bytes: enough for one run's source and results.
const STORE_BYTES_MIN: u64 = 64 << 20;

/// The coordinator's configuration file (JSON).
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Directory for all of the coordinator's persistent data. Only one coordinator can use it at a
    /// time.
    pub data_dir: PathBuf,
    /// Size of each write-ahead log segment, in bytes (128 KiB to 1 GiB). Segments are
    /// preallocated, so that appends do not change file metadata.
    pub segment_bytes: u64,
    /// Maximum total size of the blobs (sources, logs, artifacts and cached files) on the
    /// coordinator's own disk, in bytes (at least 64 MiB). The least recently used blobs are
    /// evicted first. If the value exceeds the usable space (the disk's size minus
    /// `disk_low_bytes`), the coordinator uses three quarters of the usable space as the limit.
    pub store_bytes_max: u64,
    /// Memory for blobs being uploaded or downloaded over TLS, in bytes (at least 64 MiB).
    /// Transfers that do not fit wait until memory is free.
    pub transfer_bytes_max: u64,
    /// Skips the check that all source files of a submitted run have been uploaded. Intended for
    /// `stead run`, which writes the files directly into its built-in coordinator's storage.
    pub sources_are_local: bool,
    /// Number of finished runs to retain. The oldest runs are deleted first. You can lower this
    /// number, but cannot raise it above the default.
    pub finished_runs_kept: usize,
    /// How long a finished run is exempt from `finished_runs_kept` and from its project's `--kept`
    /// limit, in milliseconds (at most one hour). A client that waits for the run needs this time
    /// to fetch the result and the artifacts.
    pub finished_run_grace_ms: u64,
    /// Your own certificate authority (CA). If unset, the coordinator creates a CA on its first
    /// start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<GivenCa>,
    /// Free disk space, in bytes, below which the coordinator gives up leadership and rejects new
    /// runs. Below one eighth of this value, the coordinator stops. 0 disables the check. If unset,
    /// the coordinator gives up leadership and rejects runs below 10% of the disk (at most 4 GiB),
    /// and stops below 2% (at most 512 MiB).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_low_bytes: Option<u64>,
    /// Size of the ballast file, a placeholder that reserves disk space, in bytes (at most 16 GiB).
    /// If the disk is full, the coordinator deletes this file to free enough space to start and
    /// compact its write-ahead log. 0 disables the file.
    pub ballast_bytes: u64,
    /// How long a job stays queued if no pool and no agent that has ever registered has its labels,
    /// in milliseconds. After that, the job fails with the failure class `config`. Increase this
    /// value if your own autoscaler takes longer to start the first agent with new labels.
    pub unknown_labels_ms: u64,
    /// How long a job stays queued if no registered agent could run it for another reason, in
    /// milliseconds. For example, the farm has no agents yet, its agents are too small, or a pool
    /// has not started a pod. After that, the job fails with the failure class `config`.
    pub unplaceable_ms: u64,
    /// How long an agent can stay disconnected before the farm treats it as gone, in milliseconds.
    /// An agent that reconnects later registers again.
    pub agent_away_ms: u64,
    /// Directory or bucket that durably stores sources, logs, artifacts and the cached results of
    /// steps and build tools. Required for more than one coordinator. If unset, the coordinator
    /// keeps this data in `data_dir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object_store: Option<ObjectStore>,
    /// How long the cached result of a step or build tool stays in the object store after its last
    /// use, in milliseconds (at least two days).
    pub results_kept_ms: u64,
    /// Disables the leader's daily garbage collection of the object store. Garbage is then
    /// collected only when you run `stead cache gc --delete`.
    pub collect_by_hand: bool,
    /// Directory or bucket to which the leader writes periodic backups. If unset, the leader
    /// writes them to `object_store`. Without either setting, no automatic backups are taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_store: Option<ObjectStore>,
    /// Directory or bucket to which the leader copies the audit trail. The farm never replaces or
    /// deletes an object there, so the bucket can have a retention lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audit_store: Option<ObjectStore>,
    /// Interval between automatic backups, in milliseconds (one second to one day).
    pub backup_period_ms: u64,
    /// Path to an RSA public key in PEM format. If set, each automatic backup includes the key that
    /// decrypts the farm's secrets, itself encrypted with this public key. Requires `backup_store`
    /// or `object_store`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_key_file: Option<PathBuf>,
    /// How long an upgrade can still be rolled back after the last coordinator is upgraded, in
    /// milliseconds. After that, the upgrade automatically becomes permanent.
    pub upgrade_grace_ms: u64,
    /// Hourly price of one slot (an agent's capacity for one job), as a map from agent pool name to
    /// price. Use the same currency for all pools.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub slot_hour_prices: BTreeMap<String, serde_json::Number>,
    /// Monthly spending cap, by project name. Once a project's jobs have cost this much in a month,
    /// its new runs are rejected. Requires `slot_hour_prices`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub monthly_caps: BTreeMap<String, serde_json::Number>,
    /// Address at which other coordinators reach this coordinator. If unset, `stead coordinator`
    /// uses its first `--listen` address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Addresses of coordinators in the cluster to join. Used only when the data directory is
    /// empty: a coordinator that has joined stays in its cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub join: Vec<String>,
    /// Join token that the coordinator exchanges for a certificate, if the cluster requires
    /// certificates. The coordinator never prints this value.
    #[serde(skip_serializing)]
    pub join_token: Option<String>,
    /// Find the other coordinators through the object store when the data directory is empty, or
    /// create the farm if it does not exist yet. This lets all coordinators start with the same
    /// settings. Requires `object_store`.
    pub discover: bool,
    /// Allow a coordinator with an empty data directory to create a new farm although the object
    /// store already contains another farm's data.
    pub another_farm: bool,
    /// Kubernetes settings for autoscaling pools of agents. If set, the leader creates and deletes
    /// agent pods as needed. If unset, you start agents yourself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pools: Option<PoolsSetting>,
    /// Issuer URL for the identity tokens (OIDC) of jobs. The public signing keys must be published
    /// at this URL. If unset, jobs get no identity tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// URL at which browsers and forges (GitHub, Gitea or Forgejo) reach the farm, as
    /// `https://HOST[:PORT]`. If unset, `stead coordinator` uses its `--http` address. Without
    /// either, there is no web UI and the farm creates no webhooks on forges.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_url: Option<String>,
    /// URL at which forges reach the farm to deliver webhooks, as `https://HOST[:PORT]` or
    /// `http://HOST[:PORT]`. If unset, forges use `http_url`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhook_url: Option<String>,
    /// Hosts to which project managers (users with the `manage` permission) can point notification
    /// webhooks: `HOST[:PORT]` for HTTPS, or `http://HOST[:PORT]`. Admins can use any host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notify_hosts: Vec<String>,
    /// How long to wait before sending a final commit status again after an earlier status request
    /// to the forge got no response, in milliseconds (at most one hour). The unanswered request
    /// could arrive late and overwrite the final status, so this value should cover the longest
    /// such delay.
    pub status_in_doubt_ms: u64,
    /// Set by `stead run`, which executes a single run on the user's own machine.
    #[serde(skip)]
    pub alone: Option<LocalMachine>,
    /// For `stead run`: the number of its agent's slots that are used only while jobs are short.
    #[serde(skip)]
    pub slots_for_short_jobs: u32,
    /// The highest feature level that this binary supports. Not a user setting.
    #[serde(skip)]
    pub feature_level: u32,
}

/// Paths to the PEM files of a user-provided certificate authority.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GivenCa {
    /// Path to the CA certificate in PEM format. For an intermediate CA, append the certificates of
    /// its parent CAs.
    pub certificate: PathBuf,
    /// Path to the CA's private key in PEM format.
    pub key: PathBuf,
}

/// The Kubernetes cluster and namespace in which the farm's agent pools run.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolsSetting {
    /// Kubernetes namespace that contains the PodTemplates that define the pools, the agent pods,
    /// and the Secret with the agents' join token.
    pub namespace: String,
    /// URL of the Kubernetes API server, as `https://HOST:PORT`. If unset, the coordinator uses the
    /// Kubernetes cluster in which it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// Directory that contains the `token` and `ca.crt` files for the API server. If unset, the
    /// coordinator uses its pod's service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<PathBuf>,
}

impl PoolsSetting {
    /// Returns the API server's `HOST:PORT`.
    ///
    /// # Errors
    ///
    /// The namespace or URL is invalid, or no server is set and the coordinator is not running in a
    /// pod.
    pub(crate) fn authority(&self) -> anyhow::Result<String> {
        let namespace = &self.namespace;
        ensure!(
            is_label(namespace),
            "invalid namespace `{namespace}` for pools: expected a Kubernetes namespace name"
        );
        let of_pod = || {
            let host = std::env::var("KUBERNETES_SERVICE_HOST").ok()?;
            let host = if host.contains(':') { format!("[{host}]") } else { host };
            Some(format!("https://{host}:{}", std::env::var("KUBERNETES_SERVICE_PORT").ok()?))
        };
        let server = self.server.clone().or_else(of_pod).context(
            "pools require Kubernetes, but the coordinator is not running in a pod: pass \
             --kubernetes and --kubernetes-account",
        )?;
        Ok(tls::authority(&server)?)
    }
}

/// The location of an object store. Exactly one of `directory` and `bucket` must be set.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObjectStore {
    /// Path to a directory that every coordinator can access. Set either `directory` or `bucket`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<PathBuf>,
    /// Bucket URL, as `gs://NAME` or `s3://NAME`. Credentials come from the environment, as they do
    /// for the cloud provider's own tools.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// Prefix for the name of every object in the bucket. Valid only with `bucket`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
}

impl ObjectStore {
    /// Parses a location given by a user: a directory, `gs://NAME/PREFIX` or `s3://NAME/PREFIX`.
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
                bail!(
                    "invalid `{name}`: `directory` must not be empty and cannot be combined \
                     with `prefix`"
                )
            }
            (Some(_), None) => Ok(()),
            (None, Some(url)) if url.starts_with("gs://") || url.starts_with("s3://") => Ok(()),
            (None, Some(url)) => {
                bail!("invalid `{name}.bucket`: expected gs://… or s3://…, found `{url}`")
            }
            _ => bail!("`{name}` requires exactly one of `directory` and `bucket`"),
        }
    }

    /// Whether a retention lock on one store would also apply to the other. A lock covers a whole
    /// bucket, whatever the prefix.
    fn overlaps(&self, other: &Self) -> bool {
        match (&self.directory, &other.directory) {
            (Some(one), Some(other)) => one.starts_with(other) || other.starts_with(one),
            _ => self.bucket == other.bucket,
        }
    }

    /// Like [`ObjectStore::open`], for a store that may have a retention lock.
    pub(crate) fn open_locked(&self) -> Result<DurableStore, DurableStoreError> {
        match &self.bucket {
            Some(bucket) => DurableStore::locked_bucket(bucket, &self.prefix),
            None => self.open(),
        }
    }

    /// Opens the object store. Blocks on I/O.
    pub(crate) fn open(&self) -> Result<DurableStore, DurableStoreError> {
        match (&self.directory, &self.bucket) {
            (Some(dir), _) => DurableStore::directory(dir),
            (None, bucket) => {
                DurableStore::bucket(bucket.as_deref().unwrap_or_default(), &self.prefix)
            }
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self::new("")
    }
}

impl Config {
    /// The default configuration with the given data directory.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            segment_bytes: 64 << 20,
            store_bytes_max: 50 << 30,
            transfer_bytes_max: 1 << 30,
            sources_are_local: false,
            finished_runs_kept: FINISHED_RUNS_MAX,
            finished_run_grace_ms: 60_000,
            ca: None,
            disk_low_bytes: None,
            ballast_bytes: 64 << 20,
            agent_away_ms: 3_600_000,
            unknown_labels_ms: 180_000,
            // One day, the time that GitHub lets a job wait for a self-hosted runner.
            unplaceable_ms: 24 * 3_600_000,
            object_store: None,
            results_kept_ms: 30 * 86_400_000,
            collect_by_hand: false,
            slot_hour_prices: BTreeMap::new(),
            monthly_caps: BTreeMap::new(),
            backup_store: None,
            audit_store: None,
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
            webhook_url: None,
            notify_hosts: Vec::new(),
            status_in_doubt_ms: 60_000,
            alone: None,
            slots_for_short_jobs: 0,
            feature_level: FEATURE_LEVEL,
        }
    }

    /// Whether an object store is configured. Without one, no other coordinator can join.
    pub const fn has_object_store(&self) -> bool {
        self.object_store.is_some()
    }

    /// Reads and validates a configuration file. `data_dir` overrides the file's setting.
    ///
    /// # Errors
    ///
    /// The file cannot be read or parsed, or a value is invalid. The message names the setting and
    /// the expected values.
    pub fn load(path: &Path, data_dir: Option<PathBuf>) -> anyhow::Result<Self> {
        let text = steading_base::read_text_file(path)
            .with_context(|| format!("cannot read config file `{}`", path.display()))?;
        let mut json = serde_json::Deserializer::from_str(&text);
        let parse = || format!("cannot parse config file `{}`", path.display());
        let mut config: Self = serde_path_to_error::deserialize(&mut json).with_context(parse)?;
        json.end().with_context(parse)?;
        config.data_dir = data_dir.unwrap_or(config.data_dir);
        config.validate().with_context(|| format!("invalid config file `{}`", path.display()))?;
        Ok(config)
    }

    /// Validates every setting.
    ///
    /// # Errors
    ///
    /// The first invalid setting.
    pub fn validate(&self) -> anyhow::Result<()> {
        if self.data_dir.as_os_str().is_empty() {
            bail!("`data_dir` is missing or empty: expected a directory");
        }
        within("segment_bytes", self.segment_bytes, SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX)?;
        within("store_bytes_max", self.store_bytes_max, STORE_BYTES_MIN, u64::MAX)?;
        within(
            "transfer_bytes_max",
            self.transfer_bytes_max,
            steading_cas::transport::memory_budget::BYTES_MIN,
            u64::MAX,
        )?;
        if let Some(object_store) = &self.object_store {
            object_store.validate("object_store")?;
        } else if self.discover {
            bail!("`discover` requires `object_store`, which coordinators use to find each other");
        }
        if let Some(audit_store) = &self.audit_store {
            audit_store.validate("audit_store")?;
            ensure!(
                !self
                    .object_store
                    .iter()
                    .chain(&self.backup_store)
                    .any(|it| it.overlaps(audit_store)),
                "`audit_store` must not share a bucket or directory with `object_store` or \
                 `backup_store`: the farm replaces and deletes objects in those stores, which a \
                 retention lock would prevent"
            );
        }
        if let Some(backup_store) = &self.backup_store {
            backup_store.validate("backup_store")?;
        } else if self.recovery_key_file.is_some() && self.object_store.is_none() {
            bail!(
                "`recovery_key_file` requires `backup_store` or `object_store`: the key is used \
                 only for backups written there"
            );
        }
        if let Some(issuer) = &self.issuer {
            check_issuer(issuer)?;
            if issuer.ends_with('/') {
                bail!(
                    "`issuer` must not end in `/`: remove the slash here and in your cloud \
                     provider's configuration"
                );
            }
        }
        let is_origin = |url: &String| {
            url.parse::<Url>().is_ok_and(|it| {
                it.scheme().starts_with("http") && it.origin().ascii_serialization() == *url
            })
        };
        if let Some(url) = self.http_url.as_ref().filter(|url| !is_origin(url)) {
            bail!(
                "invalid `http_url`: expected https://HOST or https://HOST:PORT in lower case \
                 and without a path, found `{url}`"
            );
        }
        if let Some(url) = &self.webhook_url {
            ensure!(
                is_origin(url),
                "invalid `webhook_url`: expected http://HOST[:PORT] or https://HOST[:PORT] in \
                 lower case, without a path or a default port, found `{url}`"
            );
            ensure!(
                self.http_url.is_some(),
                "`webhook_url` requires the web server, which receives the webhooks: pass --http"
            );
        }
        within("status_in_doubt_ms", self.status_in_doubt_ms, 0, 3_600_000)?;
        let mut amounts = self.slot_hour_prices.iter().chain(&self.monthly_caps);
        if let Some((name, amount)) = amounts.find(|(_, amount)| amount.as_f64() < Some(0.0)) {
            bail!("invalid price or cap for `{name}`: expected 0 or more, found {amount}");
        }
        if self.slot_hour_prices.is_empty() && !self.monthly_caps.is_empty() {
            bail!("`monthly_caps` requires `slot_hour_prices`: without prices, jobs have no cost");
        }
        within("backup_period_ms", self.backup_period_ms, 1_000, 24 * 3_600_000)?;
        for endpoint in self.advertise.iter().chain(&self.join) {
            endpoint.parse::<Endpoint>()?;
        }
        self.pools.as_ref().map(PoolsSetting::authority).transpose()?;
        within("ballast_bytes", self.ballast_bytes, 0, BALLAST_BYTES_MAX)?;
        // A result's last-use time is refreshed only once a day.
        within("results_kept_ms", self.results_kept_ms, 2 * 86_400_000, u64::MAX)?;
        within("agent_away_ms", self.agent_away_ms, 1, u64::MAX)?;
        within("unknown_labels_ms", self.unknown_labels_ms, 1, u64::MAX)?;
        within("unplaceable_ms", self.unplaceable_ms, 1, u64::MAX)?;
        within("finished_run_grace_ms", self.finished_run_grace_ms, 0, 3_600_000)?;
        let kept = self.finished_runs_kept as u64;
        within("finished_runs_kept", kept, 1, FINISHED_RUNS_MAX as u64)
    }
}

/// Checks that `url` is a valid OIDC issuer, the `iss` claim of a token.
///
/// # Errors
///
/// The URL has a query, fragment or credentials, or is not HTTPS. HTTP is allowed for loopback
/// hosts.
pub(crate) fn check_issuer(url: &str) -> anyhow::Result<()> {
    let uri: Uri = url.parse().unwrap_or_default();
    let is_here = matches!(uri.host(), Some("127.0.0.1" | "localhost" | "[::1]"));
    let is_safe = uri.scheme_str() == Some("https") || uri.scheme_str() == Some("http") && is_here;
    ensure!(
        is_safe && !url.contains(['?', '#', '@']),
        "invalid issuer URL `{url}`: expected https://HOST[/PATH]"
    );
    Ok(())
}

/// Whether `text` is non-empty and has only the characters allowed in a DNS label.
pub(crate) fn is_label(text: &str) -> bool {
    let is_allowed = |it: u8| it.is_ascii_lowercase() || it.is_ascii_digit() || it == b'-';
    !text.is_empty() && text.bytes().all(is_allowed)
}

fn within(name: &str, value: u64, min: u64, max: u64) -> anyhow::Result<()> {
    if value < min || value > max {
        let up = if max == u64::MAX { "or more".to_owned() } else { format!("to {max}") };
        bail!("invalid `{name}`: expected {min} {up}, found {value}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_configuration_error_names_the_setting() {
        check(r#"{"data_dir": "/d"}"#, "ok");
        check(r#"{"data_dir": ""}"#, "`data_dir` is missing or empty: expected a directory");
        check(
            r#"{"data_dir": "/d", "segment_bytes": 1}"#,
            "invalid `segment_bytes`: expected 131072 to 1073741824, found 1",
        );
        check(
            r#"{"data_dir": "/d", "store_bytes_max": 0}"#,
            "invalid `store_bytes_max`: expected 67108864 or more, found 0",
        );
        let object_store =
            |value: &str| format!(r#"{{"data_dir": "/d", "object_store": {value}}}"#);
        check(&object_store(r#"{"directory": "/o"}"#), "ok");
        check(&object_store(r#"{"bucket": "s3://b", "prefix": "farm"}"#), "ok");
        check(&object_store("{}"), "requires exactly one of `directory` and `bucket`");
        check(&object_store(r#"{"bucket": "b"}"#), "expected gs://… or s3://…, found `b`");
        check(
            &object_store(r#"{"directory": "/o", "prefix": "p"}"#),
            "cannot be combined with `prefix`",
        );
        check(r#"{"data_dir": "/d", "join": ["unix:/a"], "advertise": "unix:/b"}"#, "ok");
        check(
            r#"{"data_dir": "/d", "slot_hour_prices": {"p": -0.5}}"#,
            "`p`: expected 0 or more, found -0.5",
        );
        check(r#"{"data_dir": "/d", "monthly_caps": {"p": 5}}"#, "requires `slot_hour_prices`");
        let twice = r#"{"directory": "/o"}, "backup_store": {"directory": "/o"}"#;
        check(&object_store(twice), "ok");
        check(&object_store(r#"{"directory": "/o"}, "recovery_key_file": "k""#), "ok");
        for (objects, audit, want) in [
            (r#"{"directory": "/o"}"#, r#"{"directory": "/o/audit"}"#, "must not share"),
            (r#"{"directory": "/o"}"#, r#"{"directory": "/other"}"#, "ok"),
            (r#"{"bucket": "gs://a"}"#, r#"{"bucket": "gs://a", "prefix": "b"}"#, "must not share"),
            (r#"{"bucket": "gs://a"}"#, r#"{"bucket": "gs://b"}"#, "ok"),
        ] {
            check(&object_store(&format!(r#"{objects}, "audit_store": {audit}"#)), want);
        }
        check(r#"{"data_dir": "/d", "audit_store": {}}"#, "`audit_store` requires exactly one");
        check(r#"{"data_dir": "/d", "backup_store": {}}"#, "`backup_store` requires exactly one");
        check(r#"{"data_dir": "/d", "recovery_key_file": "k"}"#, "requires `backup_store`");
        check(
            r#"{"data_dir": "/d", "transfer_bytes_max": 9}"#,
            "expected 67108864 or more, found 9",
        );
        check(r#"{"data_dir": "/d", "backup_period_ms": 0}"#, "expected 1000 to 86400000, found 0");
        check(r#"{"data_dir": "/d", "advertise": "b"}"#, "invalid endpoint `b`");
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
