//! Options for starting an agent with `stead agent`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use steading_agent::preemption::{self, MetadataServer};
use steading_agent::{ActionSettings, ActionSource};

use super::LogFormat;

// clap leaves the group of a struct with flattened fields empty, and would never create the struct.
#[derive(Args, Debug)]
#[group(args = ["data_dir"])]
pub struct Agent {
    /// Coordinator addresses, comma-separated: https://HOST:PORT, unix:/PATH or
    /// http://127.0.0.1:PORT [env: STEADING_COORDINATOR]
    #[arg(long, value_name = "ENDPOINT,...")]
    pub coordinator: Option<String>,
    /// Join token from `stead token create`; only required on the first start [env: STEADING_TOKEN]
    #[arg(long, value_name = "TOKEN")]
    pub join: Option<String>,
    /// Directory for the agent's local cache and job workspaces
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Agent name, unique within the farm [default: the hostname]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Pool (a group of similar agents) that this agent belongs to
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub pool: String,
    /// Directory of the agent's client certificate, used for https:// coordinators [default:
    /// `identity` in the data directory]
    #[arg(long, value_name = "DIR")]
    pub identity: Option<PathBuf>,
    /// Mark this machine as a spot machine, which can be preempted
    #[arg(long)]
    pub spot: bool,
    /// Zone of this machine, as reported to the farm
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// Machine type, as reported to the farm
    #[arg(long, value_name = "NAME")]
    pub machine_type: Option<String>,
    /// Watch this cloud's metadata server for preemption notices, and read the zone, machine type
    /// and spot status from it
    #[arg(long, value_name = "CLOUD")]
    pub preemption: Option<Cloud>,
    /// Address of the metadata server that --preemption uses, as HOST or HOST:PORT [default: the
    /// cloud's standard address]
    #[arg(long, value_name = "HOST", requires = "preemption", value_parser = parse_host)]
    pub metadata_host: Option<String>,
    /// Same as `--preemption gce`
    #[arg(long, conflicts_with = "preemption")]
    pub gce: bool,
    /// Address of the metadata server on Google Compute Engine [env: GCE_METADATA_HOST]
    #[arg(long, value_name = "HOST", conflicts_with = "metadata_host")]
    pub gce_metadata_host: Option<String>,
    /// Treat the creation of this file as a preemption notice
    #[arg(long, value_name = "FILE")]
    pub preemption_file: Option<PathBuf>,
    /// Time that the agent has to shut down after SIGTERM or a preemption notice, in milliseconds
    /// [default: 15000]
    ///
    /// Without this option, an on-demand agent that receives SIGTERM also lets deployments and
    /// other jobs that cannot be repeated run to their end. A notice from AWS or Azure has its own
    /// deadline, which replaces the default. This option can only shorten that time.
    #[arg(long, value_name = "MS")]
    pub leave_window_ms: Option<u64>,
    /// Number of jobs to run concurrently [default: one per CPU core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub slots: Option<u32>,
    /// Total CPU available to jobs, in millicores [default: all visible cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub cpu_milli: Option<u32>,
    /// Total memory available to jobs, in MiB [default: the container's limit if detectable,
    /// otherwise the machine's memory]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub memory_mib: Option<u32>,
    /// Number of queued jobs that the agent reserves in advance while all its slots are busy
    ///
    /// A reserved job starts as soon as a slot is free, but no other agent can run it in the
    /// meantime.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        value_parser = clap::value_parser!(u32).range(0..=256)
    )]
    pub leases_ahead: u32,
    /// Maximum number of processes and threads per job
    #[arg(
        long,
        value_name = "N",
        default_value_t = steading_agent::exec::limits::PROCESSES_DEFAULT,
        value_parser = clap::value_parser!(u32).range(16..)
    )]
    pub processes_per_job: u32,
    /// Serve /metrics, /healthz and /readyz over plain HTTP on this address
    ///
    /// Use 127.0.0.1:9464 for local access, or 0.0.0.0:9464 to allow other machines. The responses
    /// contain no run or project names.
    #[arg(long, value_name = "ADDRESS")]
    pub metrics: Option<SocketAddr>,
    /// Format of the log on stderr
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Container engine to provide to jobs
    ///
    /// The default is `shared` if the agent runs as root with a user for each slot and Podman works,
    /// and `off` otherwise.
    #[arg(long, value_name = "MODE")]
    pub containers: Option<Containers>,
    /// Run the jobs of untrusted runs, such as pull requests from forks; MODE defaults to `only`
    ///
    /// It is safest to use a join token that is restricted to a pool named `foreign` or ending in
    /// `-foreign`. The farm then gives this agent only untrusted jobs, so an attacker who steals
    /// the agent's key cannot use it to receive other jobs.
    #[arg(long, value_name = "MODE", num_args = 0..=1, default_missing_value = "only")]
    pub foreign: Option<Foreign>,
    /// Maximum size of the agent's local cache, in GiB; a file smaller than 16 KiB counts as 16 KiB
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub store_gib: u64,
    /// Fraction of step cache hits to verify, from 0 to 1
    ///
    /// The agent executes such a step instead of using its cache hit, and reports any differences
    /// in the step's log.
    #[arg(long, value_name = "RATE", default_value_t = 0.0, value_parser = super::values::fraction)]
    pub verify_cache: f64,
    /// Serve large cached directory trees to other agents over mTLS on this address, such as
    /// 0.0.0.0:7001
    ///
    /// Without this option, the agent still downloads cached files from other agents, but does not
    /// serve its own files to them.
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address)]
    pub cache_listen: Option<SocketAddr>,
    /// Address that other agents use to connect to this agent's --cache-listen port, as
    /// https://HOST:PORT [default: the agent's address as seen by the coordinators]
    #[arg(long, value_name = "ENDPOINT", requires = "cache_listen", value_parser = endpoint)]
    pub cache_endpoint: Option<String>,
    /// Labels that `runs-on` can select, in addition to the default labels such as `self-hosted`,
    /// `linux` and `ubuntu-latest`
    ///
    /// With `NAME=docker://IMAGE`, jobs that select the label NAME run in that image.
    #[arg(long, value_name = "LABEL", value_delimiter = ',')]
    pub labels: Vec<String>,
    /// User that jobs run as [default: `per-slot` if the agent runs as root, otherwise `self`]
    ///
    /// An agent that is not root cannot hide its files from jobs. Unless you pass `--user self`, it
    /// serves only the project of its first job, and does not fetch commits from connected
    /// repositories. With `--user self`, jobs also share the machine's network and processes, unless
    /// you pass `--network own`.
    #[arg(long, value_name = "USER", value_enum)]
    pub user: Option<JobUser>,
    /// Share this directory, file or socket of the machine with all jobs (repeatable)
    ///
    /// With `--user per-slot`, a job otherwise sees only disposable copies of the system
    /// directories and of the tools on the agent's PATH.
    #[arg(long = "mount", value_name = "PATH")]
    pub mounts: Vec<PathBuf>,
    #[command(flatten)]
    pub networks: super::JobNetworks,
    /// Where to fetch third-party actions from (repeatable), or `none` [default: the project's
    /// forge or GitHub]
    ///
    /// PATTERN is `*`, `OWNER/*` or `OWNER/REPO`. SOURCE is a Git URL or a directory, and can
    /// contain `{owner}` and `{repo}`. The first matching pattern applies. The agent then uses no
    /// other sources, unless you also pass `--actions default`.
    // These fields repeat `Actions` instead of flattening it. `Agent` is itself an optional
    // flattened group, and clap treats such a group as absent if it contains another group.
    #[arg(long = "actions", value_name = "PATTERN=SOURCE")]
    pub sources: Vec<ActionSource>,
    /// Node.js binary for JavaScript actions [default: the first Node.js 20 or later on PATH]
    #[arg(long, value_name = "FILE")]
    pub node: Option<PathBuf>,
}

impl Agent {
    /// Fills in unset options from environment variables.
    ///
    /// clap's `env` attribute cannot do this. If the variables were set, clap would parse
    /// `stead agent drain` as a command that starts an agent.
    #[must_use]
    pub fn with_environment(mut self, variable: impl Fn(&str) -> Option<String>) -> Self {
        let or = |option: Option<String>, name| option.or_else(|| variable(name));
        self.coordinator = or(self.coordinator, "STEADING_COORDINATOR");
        self.join = or(self.join, "STEADING_TOKEN");
        self.gce_metadata_host = or(self.gce_metadata_host, "GCE_METADATA_HOST");
        self
    }

    /// The metadata server that the options select, if any.
    pub fn metadata_server(&self) -> Option<MetadataServer> {
        let host = self.metadata_host.clone();
        Some(match self.preemption.or(self.gce.then_some(Cloud::Gce))? {
            Cloud::Gce => MetadataServer::new(
                preemption::Cloud::Gce,
                host.or_else(|| self.gce_metadata_host.clone()),
            ),
            Cloud::Aws => MetadataServer::new(preemption::Cloud::Aws, host),
            Cloud::Azure => MetadataServer::new(preemption::Cloud::Azure, host),
        })
    }
}

/// The clouds whose preemption notices an agent can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Cloud {
    /// Google Compute Engine
    Gce,
    /// Amazon EC2
    Aws,
    /// Azure Virtual Machines
    Azure,
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    let is_valid = !text.contains(['/', '@', '?', '#'])
        && reqwest::Url::parse(&format!("http://{text}")).is_ok();
    is_valid.then(|| text.to_owned()).ok_or("expected HOST or HOST:PORT, such as [fd00:ec2::254]")
}

fn parse_address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse().map_err(|_| "expected an IP address and a port, such as 0.0.0.0:7001")
}

fn endpoint(text: &str) -> Result<String, steading_proto::tls::ChannelError> {
    steading_proto::tls::authority(text).map(|_| text.to_owned())
}

/// Whose jobs an agent for strangers takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Foreign {
    /// Run untrusted jobs only
    Only,
    /// Run both untrusted jobs and other jobs; a separate Unix user for each slot is then all that
    /// protects the other jobs' secrets
    Also,
}

// Options for fetching and running third-party actions.
#[derive(Args, Clone, Debug, Default)]
pub struct Actions {
    /// Where to fetch third-party actions from (repeatable)
    ///
    /// PATTERN is `*`, `OWNER/*` or `OWNER/REPO`. SOURCE is a Git URL or a directory, and can
    /// contain `{owner}` and `{repo}`. The first matching pattern applies.
    #[arg(long = "actions", value_name = "PATTERN=SOURCE")]
    pub sources: Vec<ActionSource>,
    /// Node.js binary for JavaScript actions [default: the first Node.js 20 or later on PATH]
    #[arg(long, value_name = "FILE")]
    pub node: Option<PathBuf>,
}

impl Actions {
    pub fn settings(&self) -> ActionSettings {
        ActionSettings {
            sources: self.sources.clone(),
            node: self.node.clone(),
            ..Default::default()
        }
    }
}

/// Who may have containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Containers {
    /// Jobs cannot use containers
    Off,
    /// Each job gets its own container engine, which gives the job no extra privileges; requires
    /// Podman and an agent that runs as root
    Shared,
    /// Jobs use this machine's container engine, which gives them full control of the machine
    Trusted,
}

/// Whom jobs run as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum JobUser {
    /// The user that runs the agent
    #[value(name = "self")]
    SelfUser,
    /// A separate Unix user for each job slot, so that jobs own none of the agent's files; requires
    /// an agent that runs as root
    PerSlot,
}
