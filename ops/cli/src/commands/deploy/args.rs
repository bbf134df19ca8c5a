//! Options for the release and deployment commands.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::args::examples::examples;
use crate::args::{FarmOrLocalArgs, ProjectArgs};
use crate::ui::text::since_ms;

#[derive(Args, Debug)]
pub struct Environment {
    #[command(subcommand)]
    pub verb: EnvironmentCommand,
    #[command(flatten)]
    pub of: ProjectArgs,
}

#[derive(Debug, Subcommand)]
pub enum EnvironmentCommand {
    /// List environments with their live (currently deployed) releases and pending deployment
    /// requests
    #[command(after_help = examples!["stead environment list --project web"])]
    List,
    /// Show an environment's rules, pending requests and history of releases
    #[command(after_help = examples!["stead environment show production --project web"])]
    Show {
        /// Environment name
        name: String,
    },
    /// Create an environment without rules; any run of the project can deploy to it, except
    /// untrusted runs such as pull requests from forks
    #[command(after_help = examples!["stead environment add staging --project web"])]
    Add {
        /// Environment name
        name: String,
    },
    /// Create or update environments from YAML files
    ///
    /// If an environment has approvers, they must approve the change.
    /// A file defines one environment or a list. Only `name` is required:
    ///
    ///   name: production
    ///   refs: [main]              # only trusted runs on these refs can deploy
    ///   after: {staging: 10m}     # the release was live there for 10m, with no rollback
    ///   jobs: [test, scan]        # these jobs passed in the run that built the release
    ///   approvals: {count: 2, of: [ada, grace, linus]}     # see `stead person`
    ///   wait: 5m                  # delay before deploying
    ///   closed: ["Fri 16:00 - Mon 07:00 Europe/Paris"]     # deployment freezes
    ///   workflow: .github/workflows/deploy.yml             # run by `stead promote`
    #[command(verbatim_doc_comment)]
    #[command(after_help = examples!["stead environment apply production.yml --project web"])]
    Apply {
        /// YAML files that define environments
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// Remove an environment with its secrets and history; if it has approvers, they must approve
    /// the removal
    #[command(after_help = examples!["stead environment remove staging --project web"])]
    Remove {
        /// Environment name
        name: String,
    },
    /// Resolve a stuck rollout by recording which release is serving traffic
    ///
    /// A rollout (a gradual deployment) is stuck if it could neither finish nor roll back. Until
    /// you resolve it, the rollout blocks later deployments of releases with the same name to its
    /// environment.
    #[command(after_help = examples![
        "# The previous release is receiving all traffic",
        "stead environment settle request-7 --serves old --project web",
    ])]
    Settle {
        /// Deployment request of the stuck rollout, such as request-7
        request: String,
        /// Release that is now serving: `old` (the previously live release) or `new` (the release
        /// being rolled out)
        #[arg(long, value_parser = ["old", "new"])]
        serves: String,
    },
}

#[derive(Args, Debug)]
pub struct Person {
    #[command(subcommand)]
    pub verb: PersonCommand,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Print one JSON object per line
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum PersonCommand {
    /// List person records, each with one human's certificates, forge (GitHub, Gitea or Forgejo)
    /// logins and email addresses
    #[command(after_help = examples!["stead person list"])]
    List,
    /// Create a person, or link more identities to an existing person
    ///
    /// A person is a record that links one human's certificates, forge (GitHub, Gitea or Forgejo)
    /// logins and email addresses, so that nobody can approve their own change or approve twice.
    ///
    /// After you link a certificate to a person, 24 hours must pass before that certificate can be
    /// used to approve deployments. During initial setup (the 24 hours after the farm's first
    /// person is created), there is no such delay.
    #[command(after_help = examples![
        "stead person add ada --cert ada --forge ada-l --mail ada@example.com",
    ])]
    Add(Aliases),
    /// Unlink certificates, logins or email addresses from a person record, or remove the whole
    /// record if you specify none
    #[command(after_help = examples![
        "stead person remove ada --mail ada@example.com",
        "# Remove the person",
        "stead person remove ada",
    ])]
    Remove(Aliases),
}

#[derive(Args, Debug)]
pub struct Aliases {
    /// Name of the person, as used in the `approvals` rule of an environment
    pub name: String,
    /// Name in the certificate that the person uses to approve deployments; for an admin's
    /// certificate, write admin:NAME (repeatable)
    #[arg(long, value_name = "NAME")]
    pub cert: Vec<String>,
    /// GitHub, Gitea or Forgejo login that the person pushes with (repeatable)
    #[arg(long, value_name = "LOGIN")]
    pub forge: Vec<String>,
    /// Email address that the person authors commits with (repeatable)
    #[arg(long, value_name = "ADDRESS")]
    pub mail: Vec<String>,
}

// Options of `stead approve` that confirm a deployment request or choose a decision other than
// approval.
#[derive(Args, Debug)]
pub struct DecisionArgs {
    /// Only proceed if the release to be deployed has this digest or digest prefix; skips the
    /// confirmation prompt
    #[arg(long, value_name = "DIGEST")]
    pub digest: Option<String>,
    /// Skip the confirmation prompt for a deployment request
    #[arg(long, short)]
    pub yes: bool,
    /// Withdraw your approval; only possible until the job starts
    #[arg(long, group = "word")]
    pub withdraw: bool,
    /// Reject the deployment request, which fails its job
    #[arg(long, group = "word", value_name = "REASON")]
    pub reject: Option<String>,
    /// Emergency approval: bypass the environment's `approvals`, `wait`, `closed` (deployment
    /// freeze) and `jobs` rules
    ///
    /// Requires the `manage` permission, and sends an `alarm` notification. Later deployment
    /// requests wait until an approver confirms the emergency approval with --sign-off.
    #[arg(long, group = "word", value_name = "REASON")]
    pub emergency: Option<String>,
    /// Confirm another person's emergency approval after the fact, so that later deployment
    /// requests can proceed
    #[arg(long, group = "word")]
    pub sign_off: bool,
}

#[derive(Args, Debug)]
pub struct Promote {
    /// Release to use: an ID (release-7), a digest or digest prefix (sha256:...), NAME@sha256:...,
    /// or just NAME for the newest release with that name
    pub release: String,
    /// Environment to deploy to
    pub environment: String,
    #[command(flatten)]
    pub how: DeployArgs,
    #[command(flatten)]
    pub of: ProjectArgs,
}

#[derive(Args, Debug)]
pub struct Rollback {
    /// Environment to roll back
    pub environment: String,
    /// Name of the release to roll back; required if releases with different names are deployed to
    /// the environment
    pub name: Option<String>,
    /// Release to go back to; it must have been live in this environment before, and must not have
    /// been rolled back itself [default: the previous release]
    #[arg(long, value_name = "DIGEST")]
    pub to: Option<String>,
    #[command(flatten)]
    pub how: DeployArgs,
    #[command(flatten)]
    pub of: ProjectArgs,
}

#[derive(Args, Debug)]
pub struct DeployArgs {
    /// If another rollout (a gradual deployment) is in progress in the environment, roll it back
    /// instead of waiting for it to finish
    #[arg(long)]
    pub supersede: bool,
    /// Follow the run that performs the deployment until it finishes, and exit with its result
    #[arg(long)]
    pub wait: bool,
}

#[derive(Args, Debug)]
pub struct Release {
    #[command(subcommand)]
    pub verb: ReleaseCommand,
    #[command(flatten)]
    pub of: ProjectArgs,
}

#[derive(Debug, Subcommand)]
pub enum ReleaseCommand {
    /// List releases, newest first, with the environments in which each is currently deployed
    #[command(after_help = examples!["stead release list --project web"])]
    List {
        /// Maximum number of releases to list
        #[arg(long, short = 'n', value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=500))]
        limit: u32,
    },
    /// Show a release's digest, commit and job results
    #[command(after_help = examples![
        "stead release show release-7 --project web",
        "# Show the newest release named `shop`",
        "stead release show shop --project web",
    ])]
    Show {
        /// Release to use: an ID (release-7), a digest or digest prefix (sha256:...),
        /// NAME@sha256:..., or just NAME for the newest release with that name
        release: String,
    },
    /// Download a release's files, provenance and SBOMs
    ///
    /// The files are written to the directory NAME, the provenance to NAME.intoto.jsonl, and the
    /// SBOMs to the directory NAME.sbom, where NAME is the release's name.
    #[command(after_help = examples!["stead release get shop --project web --dir downloads"])]
    Get {
        /// Release to use: an ID (release-7), a digest or digest prefix (sha256:...),
        /// NAME@sha256:..., or just NAME for the newest release with that name
        release: String,
        /// Directory to download into
        #[arg(long, default_value = ".")]
        dir: PathBuf,
    },
    /// Sign an image release's provenance with the farm's current release key, and push the
    /// provenance to the image's registry again
    ///
    /// Uses the credentials from your `docker login`.
    #[command(after_help = examples![
        "stead release attach shop-image --project web",
        "# Attach the provenance to a copy of the image",
        "stead release attach shop-image --project web --to mirror.example.com/shop",
    ])]
    Attach {
        /// Release to use: an ID (release-7), a digest or digest prefix (sha256:...),
        /// NAME@sha256:..., or just NAME for the newest release with that name
        release: String,
        /// Image repository to push the provenance to, if you copied the image there [default: the
        /// release's original repository]
        #[arg(long, value_name = "REPOSITORY")]
        to: Option<String>,
    },
}

#[derive(Args, Debug)]
pub struct Verify {
    /// One file of a release, a directory with all files of a release, or IMAGE@sha256:...
    #[arg(value_name = "FILE|DIR|IMAGE")]
    pub subject: String,
    /// Public keys from `stead keys export`, for offline verification [default: fetched from the
    /// farm]
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// Provenance file [default: the *.intoto.jsonl files next to the file or directory being
    /// verified, or in the nearest parent directory that has any]
    #[arg(long, value_name = "FILE")]
    pub provenance: Option<PathBuf>,
    /// Require the release to come from this project [default without --key: default]
    #[arg(long, value_name = "NAME", env = "STEADING_PROJECT")]
    pub project: Option<String>,
    /// Require the release to come from this repository
    #[arg(long, value_name = "OWNER/NAME")]
    pub repository: Option<String>,
    /// Require the release to come from this branch or full ref; `*` is a wildcard
    #[arg(long = "ref", value_name = "REF")]
    pub git_ref: Option<String>,
    /// Accept a release from any branch or submitter; by default, the release must come from a
    /// trusted run (see `stead project set --trusted-ref`)
    #[arg(long)]
    pub untrusted: bool,
    /// Print the verified provenance (an in-toto statement) as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
}

#[derive(Args, Debug)]
pub struct ExportKeys {
    /// Project whose releases the keys verify
    #[arg(long, value_name = "NAME", default_value = "default", env = "STEADING_PROJECT")]
    pub project: String,
    /// Print the keys for the project's releases that no trusted run built; anyone with the `run`
    /// permission can create such a release
    #[arg(long)]
    pub untrusted: bool,
    /// Print the farm's shared keys, which verify the audit trail and all provenance that Steading
    /// 0.2.0 signed, for any project and branch
    #[arg(long, conflicts_with = "untrusted")]
    pub shared: bool,
}

#[derive(Args, Debug)]
pub struct Audit {
    /// Print records since this time: a duration ago (90m, 12h, 7d) or a UTC time (2026-11-21,
    /// 2026-11-21T06:31:27Z)
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = since_ms)]
    pub since: u64,
    /// Only print this project's records; requires the `manage` permission [default: all records of
    /// the farm, which only an admin can read]
    #[arg(long, value_name = "NAME")]
    pub project: Option<String>,
    /// Before printing, archive all new records in the object store, which the farm otherwise does
    /// every 10 minutes (admin only)
    #[arg(long)]
    pub seal: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
}
