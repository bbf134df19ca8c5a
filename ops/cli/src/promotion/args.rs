//! What the verbs of promotion are told.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::args::{Coordinated, Of};
use crate::examples::examples;
use crate::text::since_ms;

#[derive(Args, Debug)]
pub struct Environment {
    #[command(subcommand)]
    pub verb: EnvironmentVerb,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Debug, Subcommand)]
pub enum EnvironmentVerb {
    /// List environments with their live releases and pending deployment requests
    #[command(after_help = examples!["stead environment list --project web"])]
    List,
    /// Show an environment's rules, pending requests and history of releases
    #[command(after_help = examples!["stead environment show production --project web"])]
    Show {
        /// Environment name
        name: String,
    },
    /// Create an environment without rules; any run of the project can deploy to it, except
    /// untrusted runs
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
    /// Resolve a stuck rollout by recording which release is serving, so that other deployments can
    /// start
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
    pub verb: PersonVerb,
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// Print one JSON object per line
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum PersonVerb {
    /// List persons with their certificates, forge logins and email addresses
    #[command(after_help = examples!["stead person list"])]
    List,
    /// Create a person, or link more identities to an existing person
    ///
    /// A person links one human's certificates, forge (GitHub, Gitea or Forgejo) logins and email
    /// addresses, so that nobody can approve their own change or approve twice.
    ///
    /// A newly linked certificate can approve only after 24 hours. This delay does not apply during
    /// the first 24 hours after the farm's first person is created.
    #[command(after_help = examples![
        "stead person add ada --cert ada --forge ada-l --mail ada@example.com",
    ])]
    Add(Aliases),
    /// Unlink identities from a person, or remove the person if no identity is given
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
    /// Client certificate name, or admin:NAME, that the person approves with (repeatable)
    #[arg(long, value_name = "NAME")]
    pub cert: Vec<String>,
    /// GitHub, Gitea or Forgejo login that the person pushes with (repeatable)
    #[arg(long, value_name = "LOGIN")]
    pub forge: Vec<String>,
    /// Email address that the person authors commits with (repeatable)
    #[arg(long, value_name = "ADDRESS")]
    pub mail: Vec<String>,
}

// What is said of a request to deploy, if not yes.
#[derive(Args, Debug)]
pub struct Word {
    /// Only proceed if the deployment request is for this digest or digest prefix; skips the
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
    /// Emergency approval: bypass the `approvals`, `wait`, `closed` and `jobs` rules
    ///
    /// Requires the `manage` permission, and sends an `alarm` notification. Later requests wait
    /// until an approver signs off with --sign-off.
    #[arg(long, group = "word", value_name = "REASON")]
    pub emergency: Option<String>,
    /// Sign off on another person's emergency approval, which unblocks regular requests
    #[arg(long, group = "word")]
    pub sign_off: bool,
}

#[derive(Args, Debug)]
pub struct Promote {
    /// Release: a digest or digest prefix (sha256:...), NAME@sha256:..., an ID (release-7), or a
    /// name for its newest release
    pub release: String,
    /// Environment to deploy to
    pub environment: String,
    #[command(flatten)]
    pub how: Order,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Args, Debug)]
pub struct Rollback {
    /// Environment to roll back
    pub environment: String,
    /// Release name; required if the environment runs releases with different names
    pub name: Option<String>,
    /// Release to return to, which must have been live there and not rolled back [default: the
    /// previous release]
    #[arg(long, value_name = "DIGEST")]
    pub to: Option<String>,
    #[command(flatten)]
    pub how: Order,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Args, Debug)]
pub struct Order {
    /// Roll back a rollout that is in progress in the environment, instead of waiting for it
    #[arg(long)]
    pub supersede: bool,
    /// Follow the run until it finishes, and exit with its result
    #[arg(long)]
    pub wait: bool,
}

#[derive(Args, Debug)]
pub struct Release {
    #[command(subcommand)]
    pub verb: ReleaseVerb,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Debug, Subcommand)]
pub enum ReleaseVerb {
    /// List releases, newest first, with the environments where each is live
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
        /// Release: a digest or digest prefix (sha256:...), NAME@sha256:..., an ID (release-7), or
        /// a name for its newest release
        release: String,
    },
    /// Download a release's files, provenance and SBOMs
    ///
    /// The files are written to the directory NAME, the provenance to NAME.intoto.jsonl, and the
    /// SBOMs to the directory NAME.sbom, where NAME is the release's name.
    #[command(after_help = examples!["stead release get shop --project web --dir downloads"])]
    Get {
        /// Release: a digest or digest prefix (sha256:...), NAME@sha256:..., an ID (release-7), or
        /// a name for its newest release
        release: String,
        /// Directory to download into
        #[arg(long, default_value = ".")]
        dir: PathBuf,
    },
    /// Push the provenance of an image release to its registry again, signed with the current key
    ///
    /// Uses the credentials from your `docker login`.
    #[command(after_help = examples![
        "stead release attach shop-image --project web",
        "# Attach the provenance to a copy of the image",
        "stead release attach shop-image --project web --to mirror.example.com/shop",
    ])]
    Attach {
        /// Release: a digest or digest prefix (sha256:...), NAME@sha256:..., an ID (release-7), or
        /// a name for its newest release
        release: String,
        /// Repository that the image was copied to [default: the release's original repository]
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
    /// Provenance file [default: the *.intoto.jsonl files next to the subject, or in the nearest
    /// parent directory that has any]
    #[arg(long, value_name = "FILE")]
    pub provenance: Option<PathBuf>,
    /// Require the release to come from this repository; recommended, because one key signs for all
    /// projects of a farm
    #[arg(long, value_name = "OWNER/NAME")]
    pub repository: Option<String>,
    /// Require the release to come from this branch or full ref; `*` is a wildcard
    #[arg(long = "ref", value_name = "REF")]
    pub git_ref: Option<String>,
    /// Also accept releases that were not built by a trusted run, from any branch or submitter
    #[arg(long)]
    pub untrusted: bool,
    /// Print the in-toto statement as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
}

#[derive(Args, Debug)]
pub struct Audit {
    /// Print records since this time: a duration ago (90m, 12h, 7d) or a UTC time (2026-11-21,
    /// 2026-11-21T06:31:27Z)
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = since_ms)]
    pub since: u64,
    /// Only print this project's records; requires the `manage` permission [default: the whole
    /// farm, admin only]
    #[arg(long, value_name = "NAME")]
    pub project: Option<String>,
    /// First move all records to the object store, which otherwise happens every 10 minutes (admin
    /// only)
    #[arg(long)]
    pub seal: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
}
