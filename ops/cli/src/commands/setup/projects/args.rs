//! Options for `stead project`, `stead grant`, `stead secret` and `stead variable`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use crate::args::examples::examples;
use crate::args::{FarmOrLocalArgs, ProjectArgs};

#[derive(Args, Debug)]
pub struct Project {
    #[command(subcommand)]
    pub verb: ProjectCommand,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Print one JSON object per line
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum ProjectCommand {
    /// List the projects that you can read
    #[command(after_help = examples!["stead project list"])]
    List,
    /// Show a project's repositories, trust settings, usage and limits
    #[command(after_help = examples!["stead project show web"])]
    Show {
        /// Project name
        name: String,
    },
    /// Check that a push to the project's repositories would start runs and get a commit status
    ///
    /// Exits with code 3 if part of the setup is missing.
    #[command(after_help = examples!["stead project check web"])]
    Check {
        /// Project name
        name: String,
    },
    /// Create a project, and optionally connect a repository so that pushes start runs
    #[command(after_help = examples![
        "stead project add web --slots 40",
        "# Connect a repository on the forge that `stead forge add` named `home`",
        "stead project add web --repository home:acme/web",
    ])]
    Add {
        /// Project name: lowercase letters, digits, `.`, `_` and `-`
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a project's settings; options that you omit keep their values
    #[command(after_help = examples![
        "stead project set web --trusted-ref 'main,refs/tags/v*'",
        "stead project set web --forks off --slots 20",
    ])]
    Set {
        /// Project name
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Remove a project with its runs, secrets, variables, grants, releases and environments
    #[command(after_help = examples![
        "# Show what would be deleted",
        "stead project remove web",
        "# Delete the project",
        "stead project remove web --yes",
    ])]
    Remove {
        /// Project name
        name: String,
        /// Confirm the removal; without this option, only show what would be deleted
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args, Debug, Default)]
pub struct Settings {
    /// Repositories of the project, comma-separated; '' for none (admin only)
    ///
    /// FORGE is the name that `stead forge add` gave to a GitHub, Gitea or Forgejo server. With
    /// that prefix, the repository is connected: its events start runs in this project. A
    /// repository can belong to only one project. `project add` adds to the existing list, and
    /// `project set` replaces it.
    #[arg(long = "repository", value_name = "[FORGE:]OWNER/NAME", value_delimiter = ',')]
    pub repositories: Vec<String>,
    #[command(flatten)]
    pub connection: crate::commands::setup::events::Connection,
    /// Trusted branches or full refs (such as refs/tags/v*), comma-separated; '' for none
    /// [initially: main,master]
    ///
    /// A run on one of these refs is trusted if an event in a connected repository starts it, or if
    /// its submitter has the `vouch` permission. A trusted run gets all of the project's secrets,
    /// and writes to the cache that all other runs read. This option replaces the existing list.
    #[arg(long = "trusted-ref", value_name = "REF", value_delimiter = ',')]
    pub trusted_refs: Vec<String>,
    /// Whether to run pull requests from forks [initially: ask]
    #[arg(long, value_name = "POLICY")]
    pub forks: Option<Forks>,
    /// Whether trusted runs reuse step results that regular runs cached [initially: apart]
    ///
    /// See --trusted-ref for which runs are trusted. All other runs are regular runs, except
    /// untrusted runs such as pull requests from forks. Only the results of steps that used
    /// neither the network nor a secret are shared. Changing this setting does not affect results
    /// that are already cached.
    #[arg(long, value_name = "MODE")]
    pub own_results: Option<OwnResults>,
    /// Maximum number of concurrent jobs; 0 for no limit (admin only)
    #[arg(long, value_name = "N")]
    pub slots: Option<u32>,
    /// Reject new runs while at least this many jobs are queued; 0 for the default of 20,000
    /// (admin only)
    #[arg(long, value_name = "N")]
    pub queued: Option<u32>,
    /// Maximum number of submissions, retries and cancellations per day (admin only)
    ///
    /// 0 removes the project's own limit. The project still shares the farm's limit of one million
    /// requests per day with the other projects, and can use at most three quarters of it.
    #[arg(long, value_name = "N")]
    pub requests: Option<u32>,
    /// Maximum number of finished runs to retain; 0 for no project limit (admin only)
    #[arg(long, value_name = "N")]
    pub kept: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Forks {
    /// Run a pull request from a fork only if a user with the `run` permission approves or submits
    /// it
    Ask,
    /// Never run pull requests from forks
    Off,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OwnResults {
    /// Share results, so that a merge reuses what its pull request built; every user with the `run`
    /// permission can then influence what trusted runs build
    Shared,
    /// Keep results separate per ref, so that regular runs cannot influence what trusted runs build
    Apart,
}

#[derive(Args, Debug)]
pub struct Grant {
    #[command(subcommand)]
    pub verb: GrantCommand,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Print one JSON object per line
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum GrantCommand {
    /// List your own grants and the grants in projects that you manage
    #[command(after_help = examples!["stead grant list", "stead grant list --project web"])]
    List {
        /// Only list grants that apply to this project
        #[arg(long, value_name = "NAME")]
        project: Option<String>,
    },
    /// Grant a client (a user or CI system) a permission in a project, replacing any grant that the
    /// client already has in that project
    #[command(after_help = examples![
        "stead grant add ada manage --project web",
        "# Let a CI system submit verified runs",
        "stead grant add web-ci run --vouch --project web",
        "# Let every user read every project",
        "stead grant add '*' read --project '*'",
    ])]
    Add {
        #[command(flatten)]
        of: Grantee,
        /// Permission to grant
        #[arg(value_name = "PERMISSION")]
        right: Right,
        /// Also grant the `vouch` permission, which makes the farm trust the ref and commit that
        /// this client reports for its runs; intended for CI systems, not people
        #[arg(long)]
        vouch: bool,
        /// Skip the safety check when you lower the grant of '*' (every client)
        ///
        /// Without this option, the command lists the clients that would lose permissions, and
        /// changes nothing.
        #[arg(long)]
        yes: bool,
    },
    /// Remove a grant
    ///
    /// A new farm lets every user run workflows in the project `default`. To require explicit
    /// grants, remove the grant for '*' (every client). With `--project '*'`, the command removes
    /// both that initial grant and the grant for all projects.
    #[command(after_help = examples![
        "stead grant remove ada --project web",
        "# Require explicit grants on the whole farm",
        "stead grant remove '*' --project '*' --yes",
    ])]
    Remove {
        #[command(flatten)]
        of: Grantee,
        /// Confirm removing the grant for '*' (every client), even if some users lose permissions
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub struct Grantee {
    /// Name that the client (a user or CI system) logged in with, or '*' for every client
    pub name: String,
    /// Project name, or '*' for all current and future projects
    #[arg(long, value_name = "NAME")]
    pub project: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Right {
    /// View runs, logs and artifacts
    Read,
    /// `read`, plus submit, cancel and retry runs; note that a job can print the project's secrets
    Run,
    /// `run`, plus change grants, secrets, variables and trusted refs
    Manage,
}

#[derive(Args, Debug)]
pub struct Secret {
    #[command(subcommand)]
    pub verb: SecretCommand,
    /// Manage the secrets of this environment instead of the project; in jobs that deploy to the
    /// environment, they override project secrets of the same name
    #[arg(long, value_name = "NAME", global = true, display_order = 100)]
    pub environment: Option<String>,
    #[command(flatten)]
    pub of: ProjectArgs,
}

#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// List the names and ages of secrets; values cannot be read back
    #[command(after_help = examples![
        "stead secret list --project web",
        "stead secret list --project web --environment production",
    ])]
    List,
    /// Set a secret from stdin, a hidden prompt or a file
    ///
    /// One trailing newline is removed from a value on stdin.
    #[command(after_help = examples![
        "stead secret set NPM_TOKEN --project web < token.txt",
        "stead secret set REGISTRY_READ_TOKEN --project web --repeatable < token.txt",
        "stead secret set DEPLOY_KEY --project web --trusted-only --from-file key.pem",
    ])]
    Set {
        /// Secret name
        name: String,
        /// Use the exact contents of this file as the value
        #[arg(long, value_name = "FILE")]
        from_file: Option<PathBuf>,
        /// Give the secret only to trusted runs (see `stead project set --trusted-ref`); the
        /// restriction stays when you change the value, until you pass `--trusted-only=false`
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        trusted_only: Option<bool>,
        /// Declare that steps which use this secret are safe to repeat, as with a read-only token,
        /// so that their jobs are retried after losing an agent; pass it each time you set the value
        #[arg(long)]
        repeatable: bool,
    },
    /// Remove a secret
    #[command(after_help = examples!["stead secret remove NPM_TOKEN --project web"])]
    Remove {
        /// Secret name
        name: String,
    },
}

#[derive(Args, Debug)]
pub struct Variable {
    #[command(subcommand)]
    pub verb: VariableCommand,
    /// Manage the variables of this environment instead of the project; in jobs that deploy to the
    /// environment, they override project variables of the same name
    #[arg(long, value_name = "NAME", global = true, display_order = 100)]
    pub environment: Option<String>,
    #[command(flatten)]
    pub of: ProjectArgs,
}

#[derive(Debug, Subcommand)]
pub enum VariableCommand {
    /// List variables and their values
    #[command(after_help = examples!["stead variable list --project web"])]
    List,
    /// Set a variable; its value is visible to all runs, including untrusted runs from forks
    #[command(after_help = examples![
        "stead variable set REGION eu --project web",
        "stead variable set REGION us --project web --environment production",
    ])]
    Set {
        /// Variable name
        name: String,
        /// Value to set
        #[arg(allow_hyphen_values = true)]
        value: String,
    },
    /// Remove a variable
    #[command(after_help = examples!["stead variable remove REGION --project web"])]
    Remove {
        /// Variable name
        name: String,
    },
}
