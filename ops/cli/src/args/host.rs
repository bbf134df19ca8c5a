//! What `stead run` is told of this machine.

use clap::Args;

// Kept in the state for `stead retry`, so that nothing secret belongs here.
#[derive(Args, Debug, serde::Serialize, serde::Deserialize)]
pub struct Host {
    /// Jobs that run at once [default: one more than there are cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub slots: Option<u32>,
    /// Labels that this host has besides the usual ones, separated by commas. With
    /// `NAME=docker://IMAGE`, jobs that ask for this one run in the image
    #[arg(long, value_name = "LABEL", value_delimiter = ',')]
    pub labels: Vec<String>,
    /// Run the jobs that deploy to this environment, too; may be given several times. Others
    /// are left out, and what needs them
    #[arg(long = "environment", value_name = "NAME")]
    pub environments: Vec<String>,
    /// Give the steps your own home and environment, with all settings and keys in them, instead of
    /// a new home and the variables that find your tools
    #[arg(long)]
    pub host_env: bool,
    /// Let `sudo` in steps change this machine
    #[arg(long)]
    pub sudo: bool,
    /// Keep the folders of jobs that fail, and say how to get there
    #[arg(long)]
    pub keep: bool,
}
