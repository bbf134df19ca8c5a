//! What the verbs about projects are told.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use crate::args::{Coordinated, Of};

#[derive(Args, Debug)]
pub struct Project {
    #[command(subcommand)]
    pub verb: ProjectVerb,
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// One JSON object per line
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum ProjectVerb {
    /// List the projects that you may read
    List,
    /// Say what a project trusts, what it has of the farm and may have
    Show { name: String },
    /// Say what stands between a push and its check; exits with 3 where something does
    Check { name: String },
    /// Make a project; with a repository at a forge, one whose pushes get checks
    Add {
        /// Letters in lower case, digits, `.`, `_` and `-`
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a project; what is not named stays
    Set {
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Remove a project with its runs, secrets, variables, grants, releases and environments
    Remove {
        name: String,
        /// Without this it only says what would be lost
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub struct Settings {
    /// Its repositories; '' for none. With FORGE: their events start its runs. `add` adds them, `set` names all
    /// that stay. No other project has them (admins)
    #[arg(long = "repository", value_name = "[FORGE:]OWNER/NAME", value_delimiter = ',')]
    pub repositories: Vec<String>,
    #[command(flatten)]
    pub connection: crate::events::Connection,
    /// Branches, or full refs like refs/tags/v*, whose runs are trusted where somebody with `vouch`
    /// submits them; all of them, '' for none [at first: main,master]
    #[arg(long = "trusted-ref", value_name = "REF", value_delimiter = ',')]
    pub trusted_refs: Vec<String>,
    /// Whether strangers' pull requests run [at first: ask]
    #[arg(long, value_name = "WHEN")]
    pub forks: Option<Forks>,
    /// Whether trusted runs use what own runs build in the sandbox from now on [at first: shared]
    #[arg(long, value_name = "HOW")]
    pub own_results: Option<OwnResults>,
    /// Jobs that may run at once; 0 for no limit (admins)
    #[arg(long, value_name = "N")]
    pub slots: Option<u32>,
    /// Waiting jobs beyond which no run is taken; 0 for 20,000 (admins)
    #[arg(long, value_name = "N")]
    pub queued: Option<u32>,
    /// Submissions, retries and cancels in a day; 0 for no limit of its own (admins)
    #[arg(long, value_name = "N")]
    pub requests: Option<u32>,
    /// Ended runs that are kept; 0 for no limit of its own (admins)
    #[arg(long, value_name = "N")]
    pub kept: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Forks {
    /// Where somebody who may run approves or submits them
    Ask,
    /// Never
    Off,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OwnResults {
    /// A merge finds what its pull request built
    Shared,
    /// Each ref keeps its own: nobody who may only run has a hand in what trusted runs build
    Apart,
}

#[derive(Args, Debug)]
pub struct Grant {
    #[command(subcommand)]
    pub verb: GrantVerb,
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// One JSON object per line
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum GrantVerb {
    /// List the grants of what you manage, and your own
    List {
        /// Those that count in this project
        #[arg(long, value_name = "NAME")]
        project: Option<String>,
    },
    /// Give a right, in place of the one that this name had in this project
    Add {
        #[command(flatten)]
        of: Grantee,
        right: Right,
        /// Their word on a run's ref and commit counts: for CI systems, not for people
        #[arg(long)]
        vouch: bool,
        /// Also where everybody's grant becomes less, and somebody loses by that
        #[arg(long)]
        yes: bool,
    },
    /// Take a grant away; that of '*' in '*' closes the farm
    Remove {
        #[command(flatten)]
        of: Grantee,
        /// Also where everybody's grant goes, and somebody loses by that
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub struct Grantee {
    /// A client's name, as in its certificate; '*' for everybody who has one
    pub name: String,
    /// '*' for all, those to come, too
    #[arg(long, value_name = "NAME")]
    pub project: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Right {
    /// See runs, logs and artifacts
    Read,
    /// And submit, cancel and retry; a job can print the project's secrets
    Run,
    /// And change grants, secrets, variables and trusted refs
    Manage,
}

#[derive(Args, Debug)]
pub struct Secret {
    #[command(subcommand)]
    pub verb: SecretVerb,
    /// Of this environment: only jobs that deploy there have them, and they are stronger than the project's
    #[arg(long, value_name = "NAME", global = true, display_order = 100)]
    pub environment: Option<String>,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Debug, Subcommand)]
pub enum SecretVerb {
    /// List their names, and how old they are; nobody can read a value
    List,
    /// Set one to what stdin has, or is typed unseen, without the end of its last line
    Set {
        name: String,
        /// To what this file has, byte for byte
        #[arg(long, value_name = "FILE")]
        from_file: Option<PathBuf>,
        /// For trusted runs alone; it stays so until `--trusted-only=false`
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        trusted_only: Option<bool>,
    },
    /// Remove one
    Remove { name: String },
}

#[derive(Args, Debug)]
pub struct Variable {
    #[command(subcommand)]
    pub verb: VariableVerb,
    /// Of this environment: only jobs that deploy there have them, and they are stronger than the project's
    #[arg(long, value_name = "NAME", global = true, display_order = 100)]
    pub environment: Option<String>,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Debug, Subcommand)]
pub enum VariableVerb {
    /// List them with their values
    List,
    /// Set one; strangers' runs see it, too
    Set {
        name: String,
        #[arg(allow_hyphen_values = true)]
        value: String,
    },
    /// Remove one
    Remove { name: String },
}
