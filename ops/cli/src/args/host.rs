//! Options of `stead run` that configure how jobs run on this machine.

use clap::Args;

// These options are saved in the state directory for `stead retry`, so they must not contain
// secrets.
#[derive(Args, Debug, serde::Serialize, serde::Deserialize)]
pub struct Host {
    /// Maximum number of jobs to run at once [default: the number of CPU cores plus one]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub slots: Option<u32>,
    /// Additional `runs-on` labels for this machine, separated by commas
    ///
    /// With `NAME=docker://IMAGE`, jobs that request the label NAME run in a container of that
    /// image.
    #[arg(long, value_name = "LABEL", value_delimiter = ',')]
    pub labels: Vec<String>,
    /// Also run the jobs that deploy to this environment (repeatable)
    ///
    /// By default, jobs that have an `environment` are skipped, and so are the jobs that depend on
    /// them.
    #[arg(long = "environment", value_name = "NAME")]
    pub environments: Vec<String>,
    /// Give steps your own home directory and environment variables
    ///
    /// Steps then use all your settings and credentials. By default, each job gets a new home
    /// directory and only the variables that are needed to find your tools. This option also turns
    /// off isolation: jobs share your network and processes, and can change your toolchains.
    #[arg(long)]
    pub host_env: bool,
    /// Allow steps to use `sudo`, which can modify this machine
    ///
    /// Unless you are root, jobs then share your network and processes, because `sudo` does not
    /// work in a user namespace.
    #[arg(long)]
    pub sudo: bool,
    /// Keep the workspaces of failed jobs, and print how to open a shell in them
    #[arg(long)]
    pub keep: bool,
    /// Execute each cached step instead of using its cache hit, and report any differences
    #[arg(long)]
    #[serde(default)]
    pub verify_cache: bool,
    #[command(flatten)]
    #[serde(default)]
    pub networks: super::JobNetworks,
}
