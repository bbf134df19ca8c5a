//! Options for `stead backup`, `stead restore` and `stead recover`.

use std::path::PathBuf;

use clap::Args;

use super::FarmOrLocalArgs;

#[derive(Args, Debug)]
pub struct Backup {
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Also write the key that decrypts the farm's secrets, to FILE.keys
    #[arg(long)]
    pub include_keys: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
    /// Backup file to create; must not exist yet
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

#[derive(Args, Debug)]
pub struct Restore {
    /// Backup file from `stead backup`, or the name of a backup in --backup-store
    ///
    /// In a backup store, each backup is the file backups/CLUSTER/TIME.backup, where CLUSTER
    /// identifies the farm. Pass CLUSTER/TIME for a specific backup, or CLUSTER for that cluster's
    /// newest backup. If the store has backups of only one cluster, omit BACKUP to restore the
    /// newest.
    #[arg(value_name = "BACKUP", required_unless_present = "backup_store")]
    pub backup: Option<PathBuf>,
    /// Fetch the backup from this directory or bucket, to which the old coordinators wrote their
    /// hourly backups; this is their object store unless they had a --backup-store
    #[arg(long, value_name = "DIR|URL")]
    pub backup_store: Option<String>,
    /// Private key (PEM) that matches the old coordinators' --recovery-key-file; unlocks the farm's
    /// secrets in an hourly backup
    #[arg(long, value_name = "FILE", requires = "backup_store", conflicts_with = "keys")]
    pub private_key_file: Option<PathBuf>,
    /// Data directory of the new coordinator; created if it does not exist
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Object store of the backed-up farm, or a copy of that store
    #[arg(long, value_name = "DIR|URL")]
    pub object_store: Option<String>,
    /// Key file that `stead backup --include-keys` wrote next to the backup
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// Permanently stop the old farm now, instead of at `stead cluster resume`
    ///
    /// Every old coordinator that can access this object store shuts down and refuses to start
    /// again. Do not use this option for a restore drill.
    #[arg(long, requires = "object_store")]
    pub take_over: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct Recover {
    /// Data directory of a surviving coordinator, which must be stopped
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Change nothing, and print the coordinator's Raft term and index, which show which surviving
    /// coordinator has the most recent state
    #[arg(long, conflicts_with = "i_accept_data_loss")]
    pub show: bool,
    /// Confirm that changes stored only on the lost coordinators will be lost
    #[arg(long)]
    pub i_accept_data_loss: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}
