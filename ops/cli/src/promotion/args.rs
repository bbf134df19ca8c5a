//! What the verbs of promotion are told.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::args::{Coordinated, Of};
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
    /// List them with what is live there, since when, and what waits
    List,
    /// Say one's rules, what waits for what, and what was live
    Show { name: String },
    /// Make one without rules: any run of the project but a stranger's may deploy there
    Add { name: String },
    /// Make or change them as files say; where one has approvers, these are asked
    ///
    /// A file has one, or a list of them. All but the name may be left out:
    ///
    ///   name: production
    ///   refs: [main]              # of trusted runs
    ///   after: {staging: 10m}     # was live there so long, and was not returned
    ///   jobs: [test, scan]        # succeeded in the run that made the release
    ///   approvals: {count: 2, of: [ada, grace, linus]}     # `stead person`
    ///   wait: 5m
    ///   closed: ["Fri 16:00 - Mon 07:00 Europe/Paris"]
    ///   workflow: .github/workflows/deploy.yml             # for `stead promote`
    #[command(verbatim_doc_comment)]
    Apply {
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// Remove one with its secrets and its history; where it has approvers, these are asked
    Remove { name: String },
    /// Say what serves after a rollout that is stuck, so that others may begin
    Settle {
        /// As request-7
        request: String,
        /// The release that was live, or the one that was rolled out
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
    /// One JSON object per line
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum PersonVerb {
    /// List them with all their names
    List,
    /// Make one, or give one more names; after the first day a new name votes only 24 hours later
    Add(Aliases),
    /// Take names from one, or with none all of them
    Remove(Aliases),
}

#[derive(Args, Debug)]
pub struct Aliases {
    /// What environments call them
    pub name: String,
    /// The name of a client's certificate, or admin:NAME; they vote by these
    #[arg(long, value_name = "NAME")]
    pub cert: Vec<String>,
    /// An account of a forge, as which they push
    #[arg(long, value_name = "LOGIN")]
    pub forge: Vec<String>,
    /// An address under which they write commits
    #[arg(long, value_name = "ADDRESS")]
    pub mail: Vec<String>,
}

// What is said of a request to deploy, if not yes.
#[derive(Args, Debug)]
pub struct Word {
    /// Of a request: only if it is for this digest, or one that begins so; then nothing is asked
    #[arg(long, value_name = "DIGEST")]
    pub digest: Option<String>,
    /// Of a request: do not ask back
    #[arg(long, short)]
    pub yes: bool,
    /// Take your vote back, as long as the job has not begun
    #[arg(long, group = "word")]
    pub withdraw: bool,
    /// End the request, and fail its job
    #[arg(long, group = "word", value_name = "REASON")]
    pub reject: Option<String>,
    /// In place of votes, wait, window and jobs; takes `manage`, and all approvers hear of it
    #[arg(long, group = "word", value_name = "REASON")]
    pub emergency: Option<String>,
    /// Sign somebody else's emergency off, so that ordinary requests go on
    #[arg(long, group = "word")]
    pub sign_off: bool,
}

#[derive(Args, Debug)]
pub struct Promote {
    /// sha256:… or its beginning, NAME@sha256:…, release-7, or a name for the newest of it
    pub release: String,
    pub environment: String,
    #[command(flatten)]
    pub how: Order,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Args, Debug)]
pub struct Rollback {
    pub environment: String,
    /// Of the releases, where the environment has several
    pub name: Option<String>,
    /// One that was live there and was not returned [default: the one before]
    #[arg(long, value_name = "DIGEST")]
    pub to: Option<String>,
    #[command(flatten)]
    pub how: Order,
    #[command(flatten)]
    pub of: Of,
}

#[derive(Args, Debug)]
pub struct Order {
    /// A rollout that is under way there returns first, instead of being waited for
    #[arg(long)]
    pub supersede: bool,
    /// Follow the run until it ends, and exit as it did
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
    /// List them, the newest first, with where each is live
    List {
        /// How many at most
        #[arg(long, short = 'n', value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=500))]
        limit: u32,
    },
    /// Say what one was made of, and how its run's jobs ended
    Show {
        /// sha256:… or its beginning, NAME@sha256:…, release-7, or a name for the newest of it
        release: String,
    },
    /// Fetch its files as NAME, its provenance as NAME.intoto.jsonl, and its SBOMs as NAME.sbom
    Get {
        release: String,
        /// Where these are put
        #[arg(long, default_value = ".")]
        dir: PathBuf,
    },
    /// Put an image's provenance into its registry again, signed by today's key, with your `docker login`
    Attach {
        release: String,
        /// Where the image was copied to [default: where it was released]
        #[arg(long, value_name = "REPOSITORY")]
        to: Option<String>,
    },
}

#[derive(Args, Debug)]
pub struct Verify {
    /// A file of a release, the folder of all its files, or IMAGE@sha256:…
    #[arg(value_name = "FILE|DIR|IMAGE")]
    pub subject: String,
    /// The farm's public keys, from `stead keys export`: then no network is needed [default: the farm is asked]
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// Its provenance [default: the files *.intoto.jsonl beside it, or beside a folder above it]
    #[arg(long, value_name = "FILE")]
    pub provenance: Option<PathBuf>,
    /// It has to be of this repository: a farm signs for all its projects
    #[arg(long, value_name = "OWNER/NAME")]
    pub repository: Option<String>,
    /// And of this branch, or full ref with `*`
    #[arg(long = "ref", value_name = "REF")]
    pub git_ref: Option<String>,
    /// Take what any branch or any submitter made, too
    #[arg(long)]
    pub untrusted: bool,
    /// Print the statement
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
}

#[derive(Args, Debug)]
pub struct Audit {
    /// How long ago (90m, 12h, 7d), or a time in UTC (2026-11-21, 2026-11-21T06:31:27Z)
    #[arg(long, value_name = "WHEN", default_value = "7d", value_parser = since_ms)]
    pub since: u64,
    /// Of this project alone, which takes `manage` [default: of the farm, for admins]
    #[arg(long, value_name = "NAME")]
    pub project: Option<String>,
    /// First move all records into the object store, as happens every ten minutes (admins)
    #[arg(long)]
    pub seal: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
}
