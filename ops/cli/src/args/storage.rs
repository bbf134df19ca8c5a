//! The words of what outlives a coordinator: backup, restore, recovery.

use std::path::PathBuf;

use clap::Args;

use super::Coordinated;

#[derive(Args, Debug)]
pub struct Backup {
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// Also write the key that opens submitted secrets, to FILE.keys
    #[arg(long)]
    pub include_keys: bool,
    /// One JSON object
    #[arg(long)]
    pub json: bool,
    /// Where it goes; none may be there
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

#[derive(Args, Debug)]
pub struct Restore {
    /// A file of `stead backup`. With --backup-store CLUSTER/TIME, or CLUSTER for its newest backup, or
    /// nothing for the newest of the only cluster there
    #[arg(value_name = "BACKUP", required_unless_present = "backup_store")]
    pub backup: Option<PathBuf>,
    /// Where coordinators with --backup-store wrote their backups
    #[arg(long, value_name = "DIR|URL")]
    pub backup_store: Option<String>,
    /// The private half (PEM) of their --recovery-key-file, which opens the keys in such a backup
    #[arg(long, value_name = "FILE", requires = "backup_store", conflicts_with = "keys")]
    pub private_key_file: Option<PathBuf>,
    /// The new coordinator's; made where it is missing
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// The origin of the farm that the backup is of, or a copy of it
    #[arg(long, value_name = "DIR|URL")]
    pub object_store: Option<String>,
    /// What `stead backup --include-keys` wrote beside the backup
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// The old farm's coordinators end and start no more, wherever they see this object store. Not for a drill
    #[arg(long, requires = "object_store")]
    pub take_over: bool,
    /// One JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct Recover {
    /// Of a coordinator that is stopped
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Only print what it holds, to compare the survivors
    #[arg(long, conflicts_with = "i_accept_data_loss")]
    pub show: bool,
    /// What only the lost coordinators had is lost
    #[arg(long)]
    pub i_accept_data_loss: bool,
    /// One JSON object
    #[arg(long)]
    pub json: bool,
}
