//! How a coordinator serves.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use super::LogFormat;

/// Said beside a line for a new coordinator.
pub const ALIKE: &str = "add the others' --config, --issuer, --http…, --pools and --backup-store: those of the leader count";

#[derive(Args, Debug)]
pub struct Coordinator {
    /// Where the log, the store and the logs of jobs are kept
    #[arg(long, value_name = "DIR", required_unless_present = "config")]
    pub data_dir: Option<PathBuf>,
    /// A JSON file with `data_dir` and more settings, such as `store_bytes_max`
    /// (ops/docs/options.md has all); other arguments win over what it says
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Where blobs are durable, for several coordinators: a directory that all of them see,
    /// or gs://NAME/PREFIX or s3://NAME/PREFIX
    #[arg(long, value_name = "DIR|URL")]
    pub object_store: Option<String>,
    /// Where the leader writes a backup every hour: a directory that all coordinators see, or
    /// gs://NAME/PREFIX or s3://NAME/PREFIX. Not the place of --object-store
    #[arg(long, value_name = "DIR|URL")]
    pub backup_store: Option<String>,
    /// An RSA public key (PEM, 2048 to 8192 bits), with which the key that opens submitted secrets is
    /// sealed into each backup. It is no secret; its private half is kept elsewhere, for `stead restore`
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
    /// Find the others through the object store, which makes all coordinators start with the same
    /// arguments: the first one founds the farm, and one that lost its data joins again. Whoever can read
    /// the object store can become a coordinator
    #[arg(long, conflicts_with_all = ["join", "another_farm"])]
    pub discover: bool,
    /// https://HOST:PORT, unix:PATH or 127.0.0.1:PORT; may be given several times. With
    /// https an admin of this machine is served on DIR/admin.sock, unless a unix:PATH is given
    #[arg(long = "listen", value_name = "ADDRESS", required = true)]
    pub listen: Vec<String>,
    /// Allow plain text on loopback, where every user of this machine can connect
    #[arg(long)]
    pub insecure_loopback: bool,
    /// Where the other coordinators reach this one [default: the first address]
    #[arg(long, value_name = "ENDPOINT")]
    pub advertise: Option<String>,
    /// Where /metrics, /healthz and /readyz are shown over plain HTTP: 127.0.0.1:9464, or
    /// 0.0.0.0:9464 for other machines, too. Nothing there names a run or a project
    #[arg(long, value_name = "ADDRESS")]
    pub metrics: Option<SocketAddr>,
    /// Where the page is served, and hooks of forges are taken: 127.0.0.1:8080 in plain text, as behind a proxy,
    /// or any address with --http-cert
    #[arg(long, value_name = "ADDRESS")]
    pub http: Option<SocketAddr>,
    /// Where browsers and forges reach that, https://HOST; the same for all coordinators [default: the address]
    #[arg(long, value_name = "URL")]
    pub http_url: Option<String>,
    /// A certificate that they believe, and those above it (PEM); it is read again every minute
    #[arg(long, value_name = "FILE", requires = "http")]
    pub http_cert: Option<PathBuf>,
    /// Its key [default: in the same file]
    #[arg(long, value_name = "FILE", requires = "http_cert")]
    pub http_key: Option<PathBuf>,
    /// How what it logs is written to stderr
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Make and end agents as jobs want them: pods of the PodTemplates in this namespace of Kubernetes
    #[arg(long, value_name = "NAMESPACE")]
    pub pools: Option<String>,
    /// Its API server, https://HOST:PORT [default: that of this pod's cluster]
    #[arg(long, value_name = "URL", requires = "pools")]
    pub kubernetes: Option<String>,
    /// A folder with `token` and `ca.crt` for it [default: those of this pod's service account]
    #[arg(long, value_name = "DIR", requires = "pools")]
    pub kubernetes_account: Option<PathBuf>,
    /// Give jobs with `id-token: write` identity tokens of this issuer: https://HOST[/PATH], where
    /// clouds find what `stead keys publish` writes. The same for all coordinators
    #[arg(long, value_name = "URL")]
    pub issuer: Option<String>,
    /// Use what a new version brings as soon as all coordinators have it. Without this an upgrade can be
    /// taken back for a day, or until `stead cluster commit-upgrade`
    #[arg(long)]
    pub commit_upgrades: bool,
    /// Found a farm though the object store has things of another one
    #[arg(long)]
    pub another_farm: bool,
    /// Coordinators whose group an empty directory joins, separated by commas
    #[arg(long, value_name = "ENDPOINT,...", value_delimiter = ',')]
    pub join: Vec<String>,
    /// With --join over https: as `stead token create --role coordinator` printed it
    #[arg(long, value_name = "TOKEN", env = "STEADING_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
}
