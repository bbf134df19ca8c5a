//! What the verbs about forges and their events are told.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::args::{Coordinated, Of};

#[derive(Args, Debug)]
pub struct Forge {
    #[command(subcommand)]
    pub verb: ForgeVerb,
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// One JSON object per line
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum ForgeVerb {
    /// Say where a forge is, and who the farm is there. Said again it changes what is named, as the token
    Add {
        /// What it is called here
        name: String,
        /// Which program it is
        #[arg(long, value_parser = ["github", "forgejo", "gitea"])]
        kind: Option<String>,
        /// Its address, as a browser has it [default for github: https://github.com]
        #[arg(long)]
        url: Option<String>,
        /// A file with a token that reads the repositories and writes their statuses and hooks; `-` for standard input
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        /// The user that workflows push as: what it does starts nothing; '' for none
        #[arg(long, value_name = "USER")]
        bot: Option<String>,
    },
    /// List them with their repositories, and what keeps failing
    List,
    /// Remove one that no project has a repository at
    Remove { name: String },
}

// How repositories at a forge are heard.
#[derive(Args, Debug)]
pub struct Connection {
    /// Of FORGE:OWNER/NAME: how often the forge is asked what no hook told [default: 10m; without a hook 1m]
    #[arg(long, value_name = "DURATION")]
    pub poll: Option<String>,
    /// Of FORGE:OWNER/NAME: make no hook, for the forge cannot reach the farm
    #[arg(long)]
    pub no_hook: bool,
    /// Of FORGE:OWNER/NAME: a file with a token of the project's own, in place of the forge's
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct Events {
    /// How many at most
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=500))]
    pub limit: u32,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Args, Debug)]
pub struct Dispatch {
    /// The workflow's file, or its name alone; it says `on: workflow_dispatch`
    pub file: String,
    /// A branch or a tag [default: the default branch]
    #[arg(long = "ref", value_name = "REF")]
    pub git_ref: Option<String>,
    /// Where the project has several
    #[arg(long, value_name = "OWNER/NAME")]
    pub repository: Option<String>,
    /// One of its inputs
    #[arg(long = "input", short, value_name = "KEY=VALUE")]
    pub inputs: Vec<String>,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Args, Debug)]
pub struct Notify {
    #[command(subcommand)]
    pub verb: NotifyVerb,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Debug, Subcommand)]
pub enum NotifyVerb {
    /// Have an address hear of the project's runs, and print the secret that signs for it. Said again it replaces that one
    Add {
        /// What it is called here
        name: String,
        /// `-` for standard input, where the address is a secret
        url: String,
        /// Of which ends; a recovery is a success after a failure of the same workflow and ref. Of environments: requests for
        /// `approval`, how a `rollout` ended, and as `alarm` emergencies, what is stuck, new rules and new names of persons
        #[arg(long, value_delimiter = ',', default_value = "failure,recovery,approval,alarm", value_parser = ["failure", "recovery", "success", "cancelled", "approval", "rollout", "alarm"])]
        on: Vec<String>,
        /// Only runs of these branches or full refs, with `*` [default: of all]
        #[arg(long = "ref", value_name = "REF", value_delimiter = ',')]
        refs: Vec<String>,
        /// What to send instead of the usual body: JSON with {{text}}, {{url}}, {{end}} and their like in its strings
        #[arg(long, value_name = "JSON")]
        body: Option<String>,
    },
    /// List them, with their last deliveries
    List,
    /// Remove one, with what waits for it
    Remove { name: String },
}
