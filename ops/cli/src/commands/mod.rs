//! The subcommands of `stead`.
//!
//! This module defines the top-level command line. The submodules implement the subcommands, and
//! mostly follow the groups in `stead --help`.

pub mod access;
pub(crate) mod agents;
pub(crate) mod completions_and_man;
pub(crate) mod deploy;
mod help;
pub(crate) mod inspect;
pub(crate) mod local;
#[cfg(test)]
mod manifest_tests;
pub(crate) mod operate;
pub(crate) mod remote;
pub(crate) mod setup;
pub(crate) mod start;
#[cfg(test)]
mod tests;
mod usage_hints;

use clap::{Command, CommandFactory as _, Parser, Subcommand};

#[cfg(test)]
pub use help::GROUPS;
pub use usage_hints::add_usage_hints;

use crate::args;
use crate::args::examples::examples;

const AFTER_HELP: &str = concat!(
    examples![
        "stead run              # run this repository's workflow on this machine",
        "stead logs             # print the logs of the latest run",
        "stead dev              # start a trial farm on this machine",
        "stead submit --wait    # run the workflow on a farm",
    ],
    "\n\nRun `stead COMMAND --help` for a command's options and examples.",
);

/// The whole command line, with the commands grouped by task in its help.
pub fn command() -> Command {
    help::grouped(Cli::command())
}

/// Run GitHub Actions workflows on this machine or on a build farm
#[derive(Debug, Parser)]
#[command(name = "stead", version, about, max_term_width = 100, after_help = AFTER_HELP)]
pub struct Cli {
    #[command(subcommand)]
    pub verb: TopLevelCommand,
}

// To keep startup fast, clap builds only the options of the invoked subcommand. A doc comment on an
// options struct would then replace the subcommand's description in its help, so those structs use
// plain comments.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum TopLevelCommand {
    /// Run a workflow on this machine
    ///
    /// Needs no farm (a Steading installation with coordinators and agents). Jobs run as your user
    /// on a snapshot of the source directory, including uncommitted changes. Logs, artifacts and
    /// cached step results are stored in .steading/state.
    ///
    /// Exit codes: 0 success, 1 the run failed or was cancelled, 2 usage error or invalid workflow,
    /// 3 infrastructure failure, 130 interrupted.
    #[command(after_help = examples![
        "stead run",
        "# Run one job of ci.yml and the jobs that it needs, with full logs",
        "stead run ci.yml --job test --verbose",
        "# Simulate a pull request, with a secret from the environment",
        "stead run --event pull_request --secret NPM_TOKEN",
    ])]
    Run(args::Run),
    /// Check workflows and actions for errors
    ///
    /// Runs no jobs and does not use the network. Exits with 2 if a file has an error; warnings do
    /// not affect the exit code.
    #[command(after_help = examples![
        "stead lint",
        "stead lint .github/workflows/ci.yml",
        "stead lint --format sarif > lint.sarif",
    ])]
    Lint(args::Lint),
    /// Check which job features this machine supports
    ///
    /// Checks for Git, Node.js, Docker, Podman, cgroups, job isolation, and the step cache.
    /// Suggests a fix for each missing feature. Exits with 0 even if features are missing.
    #[command(after_help = examples!["stead doctor"])]
    Doctor(local::doctor::Doctor),
    /// Evaluate a workflow expression
    ///
    /// Prints the type and the value of the result as JSON.
    #[command(after_help = examples![
        "stead expr \"startsWith('refs/tags/v1', 'refs/tags/')\"",
        "stead expr --contexts contexts.json github.event.action",
    ])]
    Expr(args::Expr),
    /// Start a coordinator
    ///
    /// A coordinator stores the farm's state and assigns jobs to agents. Run three coordinators
    /// with a shared object store to tolerate the loss of one.
    #[command(after_help = examples![
        "# A single coordinator for this machine only",
        "stead coordinator --data-dir /var/lib/steading \\",
        "  --listen unix:/run/steading.sock",
        "# The first coordinator of a cluster",
        "stead coordinator --data-dir /var/lib/steading \\",
        "  --listen https://10.0.0.1:7000 --object-store s3://acme-farm/objects",
    ])]
    Coordinator(args::Coordinator),
    /// Start an agent, or drain, cordon or remove one
    ///
    /// An agent runs a farm's jobs on one machine. Without a subcommand, this command starts an
    /// agent. An agent that connects over HTTPS needs a join token for its first start.
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    #[command(after_help = examples![
        "# Join a farm with a token from `stead token create --role agent`",
        "stead agent --coordinator https://10.0.0.1:7000 --join \"$TOKEN\" \\",
        "  --data-dir /var/lib/steading-agent",
        "# Take an agent out of service and wait until it has no jobs",
        "stead agent drain build-3 --monitor",
    ])]
    Agent(args::AgentArgs),
    /// Check a farm's health
    ///
    /// Lists each problem and how to fix it. Exits with 3 if the farm has a problem.
    #[command(after_help = examples!["stead status"])]
    Status(operate::status::Status),
    /// List a farm's agents and pools
    #[command(after_help = examples!["stead agents"])]
    Agents(args::Agents),
    /// Show the monthly cost of each project
    ///
    /// Costs are estimated from job durations and the prices in `slot_hour_prices` in the
    /// coordinator's config file. The cost of idle slots (agent capacity that no job used) is
    /// listed separately.
    #[command(after_help = examples!["stead cost", "stead cost 2026-11"])]
    Cost(operate::cost::Cost),
    /// Run a workflow from this directory on a farm
    ///
    /// Uploads the source directory, including uncommitted changes, starts a run and prints its ID.
    /// With --wait, also follows the run until it ends; Ctrl-C then cancels the run.
    ///
    /// Exit codes with --wait: 0 success, 1 the run failed or was cancelled, 2 usage error or
    /// invalid workflow, 3 infrastructure failure, 130 interrupted.
    #[command(after_help = examples![
        "stead submit --wait",
        "stead submit ci.yml --project web --job test",
        "# From another CI system: wait, then download the artifacts",
        "stead submit --wait --ref main --artifacts dist",
    ])]
    Submit(args::Submit),
    /// Follow a run until it ends
    ///
    /// Ctrl-C stops following and does not cancel the run.
    ///
    /// Exit codes: 0 success, 1 the run failed or was cancelled, 2 usage error, 3 infrastructure
    /// failure, 130 interrupted.
    #[command(after_help = examples!["stead watch", "stead watch run-7 --verbose"])]
    Watch(args::Watch),
    /// Print the logs of a run
    #[command(after_help = examples![
        "# All jobs of the latest run",
        "stead logs",
        "stead logs run-7 test --step 3",
        "stead logs run-7 build --follow",
    ])]
    Logs(args::Logs),
    /// Print a run's job summaries as Markdown
    ///
    /// A job summary is the text that the job's steps wrote to $GITHUB_STEP_SUMMARY.
    #[command(after_help = examples!["stead summary", "stead summary run-7 test > summary.md"])]
    Summary(args::Summary),
    /// List runs, newest first
    #[command(after_help = examples!["stead runs", "stead runs --project web --limit 50"])]
    Runs(args::Runs),
    /// Cancel a run
    ///
    /// Returns without waiting for the jobs to stop. Jobs and steps with `if: always()` still run
    /// unless you pass --force.
    #[command(after_help = examples![
        "stead cancel run-7 --reason 'wrong branch'",
        "# Also stop jobs and steps with `if: always()`",
        "stead cancel run-7 --force",
    ])]
    Cancel(args::Cancel),
    /// Delete a finished run and its logs
    ///
    /// Use this command when a log shows a secret. It also removes the cached step results that
    /// would replay the run's output. It requires the `manage` permission, and is recorded in the
    /// audit trail.
    #[command(after_help = examples!["stead delete run-7 --yes"])]
    Delete(remote::delete::Delete),
    /// Explain why a job is waiting, has failed or missed the cache
    ///
    /// Shows each job's current state or result, its earlier attempts, which steps were cached, and
    /// the reason for each cache miss.
    #[command(after_help = examples![
        "# All jobs of the latest run",
        "stead explain",
        "stead explain run-7 test",
    ])]
    Explain(args::Explain),
    /// Re-run the failed and cancelled jobs of a run
    ///
    /// The run keeps its ID and uses its original source files. Jobs that depend on a re-run job
    /// also run again. On a farm, the command returns immediately; follow the run with `stead
    /// watch`.
    ///
    /// Without a farm, you can retry only the latest run that `stead run` started. The retry runs
    /// in the foreground with that run's original options, except --actions and --node, which you
    /// must pass again.
    #[command(after_help = examples![
        "stead retry run-7",
        "# Retry the latest local run",
        "stead retry",
    ])]
    Retry(args::Retry),
    /// List or download a run's artifacts
    #[command(after_help = examples![
        "stead artifacts list run-7",
        "stead artifacts get run-7 dist --dir out",
    ])]
    Artifacts(args::Artifacts),
    /// Manage projects, their repositories and their limits
    ///
    /// A project has its own runs, secrets, variables, cache and permissions. If it is connected to
    /// a repository on a forge (GitHub, Gitea or Forgejo), the repository's events start runs.
    #[command(after_help = examples![
        "stead project list",
        "# Connect the repository acme/web of the forge named github",
        "stead project add web --repository github:acme/web",
        "stead project check web",
    ])]
    Project(setup::projects::Project),
    /// Connect a GitHub, Gitea or Forgejo server
    ///
    /// A forge is a Git server whose repository events start runs and to which the farm reports
    /// commit statuses. After adding a forge, connect a repository with `stead project add`.
    #[command(after_help = examples![
        "stead forge add github --kind github --token-file token.txt",
        "stead forge list",
    ])]
    Forge(setup::events::Forge),
    /// List repository events and the runs that they started
    ///
    /// Use this command to find out why a push or a pull request did not start a run.
    #[command(after_help = examples!["stead events --project web"])]
    Events(setup::events::Events),
    /// Approve a deployment, or a pull request from a fork
    ///
    /// To approve a deployment, pass the ID of its deployment request or of its run. A job opens a
    /// deployment request when it is ready to deploy to an environment.
    ///
    /// To let a pull request from a fork run, pass its event number from `stead events`. If you
    /// pass the number of an event that failed to start its runs, the farm tries that event again.
    #[command(after_help = examples![
        "stead approve request-7 --project web",
        "stead approve request-7 --project web --reject 'smoke test failed'",
        "# Allow event 12, a pull request from a fork, to run",
        "stead approve 12 --project web",
    ])]
    Approve(deploy::approve::Approve),
    /// Manually start a workflow in a project's repository
    ///
    /// The workflow must have `on: workflow_dispatch`. The farm fetches the source from the GitHub,
    /// Gitea or Forgejo repository that is connected to the project; to run local files instead,
    /// use `stead submit`.
    #[command(after_help = examples![
        "stead dispatch nightly.yml --project web",
        "stead dispatch deploy --project web --ref main --input region=eu",
    ])]
    Dispatch(setup::events::Dispatch),
    /// Print a sign-in link for the web UI
    ///
    /// The link signs you in with your own permissions. It works once and expires after five
    /// minutes.
    #[command(after_help = examples![
        "stead web",
        "stead web run-7",
        "# Get a token for the JSON API",
        "stead web --token",
    ])]
    Web(inspect::web::Web),
    /// Search job logs
    ///
    /// Searches the logs of finished job attempts, newest run first, and prints the lines that
    /// contain all the search words. Exits with 1 if no line matches.
    #[command(after_help = examples![
        "stead search connection reset --project web --since 7d",
        "# Match an exact phrase",
        "stead search '\"out of memory\"' --job test --ref main",
        "# Exclude lines that contain \"retrying\"",
        "stead search -- timeout -retrying",
    ])]
    Search(inspect::search_and_tests::Search),
    /// List failing, flaky and slow tests
    ///
    /// Results come from the JUnit XML files that jobs leave in their workspace. Each test's
    /// history has one character per run, oldest first: `.` passed, `F` failed, `R` passed on
    /// retry.
    #[command(after_help = examples![
        "stead tests --project web",
        "stead tests --project web --ref release",
        "stead tests run-7 --project web",
    ])]
    Tests(inspect::search_and_tests::Tests),
    /// Send notifications to chat, email or pager webhooks
    ///
    /// The farm sends a signed HTTP request to each of a project's notification webhooks when a run
    /// ends or a deployment needs attention.
    #[command(after_help = examples![
        "stead notify add pager https://alerts.example.com/ci --project web \\",
        "  --ref main --on failure,recovery",
        "stead notify list --project web",
    ])]
    Notify(setup::events::Notify),
    /// Manage deployment environments and their rules
    ///
    /// An environment is a deployment target that jobs name in `environment:`. Its rules control
    /// which runs may deploy to it, when, and with whose approval.
    #[command(after_help = examples![
        "stead environment list --project web",
        "stead environment apply environments.yml --project web",
        "stead environment show production --project web",
    ])]
    Environment(deploy::Environment),
    /// List and inspect releases and their provenance
    ///
    /// A release is a set of files or a container image that a run built. Deployments identify the
    /// release by its digest and do not rebuild it. A release's provenance is a signed record of
    /// the commit and the run that produced the release.
    #[command(after_help = examples![
        "stead release list --project web",
        "stead release get shop --project web --dir downloads",
    ])]
    Release(deploy::Release),
    /// Deploy a release to an environment
    ///
    /// Deploys an existing release without rebuilding it. The environment's rules, such as required
    /// approvals, still apply.
    #[command(after_help = examples![
        "stead promote release-7 staging --project web",
        "stead promote sha256:4f2a9c1e production --project web --wait",
    ])]
    Promote(deploy::Promote),
    /// Roll an environment back to an earlier release
    ///
    /// By default, deploys the release that was live before the current one.
    #[command(after_help = examples![
        "stead rollback production --project web --wait",
        "stead rollback production --project web --to sha256:4f2a9c1e",
    ])]
    Rollback(deploy::Rollback),
    /// Verify the provenance of a file or an image
    ///
    /// Checks that the farm built the file or image, and prints the commit and the run that
    /// produced it. Exits with 1 if verification fails.
    #[command(after_help = examples![
        "stead verify downloads/shop --project web --ref main",
        "# Verify offline, with the output of `stead keys export`",
        "stead verify downloads/shop --key web.pem",
    ])]
    Verify(deploy::Verify),
    /// Manage deployment approvers
    ///
    /// A person is a record that links one human's client certificates, forge (GitHub, Gitea or
    /// Forgejo) logins and email addresses. Approval rules count all of these identities as one
    /// approver.
    #[command(after_help = examples![
        "stead person add ada --cert ada --forge ada-l --mail ada@example.com",
        "stead person list",
    ])]
    Person(deploy::Person),
    /// Print the audit trail as JSON lines
    ///
    /// The audit trail records who requested, approved, released and deployed what, and when.
    #[command(after_help = examples![
        "stead audit --since 30d --project web",
        "stead audit --since 2026-11-01 > audit.jsonl",
    ])]
    Audit(deploy::Audit),
    /// Manage permissions on projects
    ///
    /// A grant gives a user or a CI system the `read`, `run` or `manage` permission on one project
    /// or on all projects.
    #[command(after_help = examples![
        "stead grant add ada manage --project web",
        "stead grant list",
    ])]
    Grant(setup::projects::Grant),
    /// Manage a project's secrets
    ///
    /// Workflows read secrets from the `secrets` context. No command prints the value of a secret,
    /// and untrusted runs, such as pull requests from forks, do not receive the project's secrets.
    #[command(after_help = examples![
        "stead secret set NPM_TOKEN --project web < token.txt",
        "stead secret list --project web",
    ])]
    Secret(setup::projects::Secret),
    /// Manage a project's variables
    ///
    /// Workflows read variables from the `vars` context. Untrusted runs, such as pull requests from
    /// forks, can read them too, so use `stead secret` for sensitive values.
    #[command(after_help = examples![
        "stead variable set REGION eu --project web",
        "stead variable list --project web",
    ])]
    Variable(setup::projects::Variable),
    /// Serve the farm's cache to local build tools (cache proxy)
    ///
    /// Runs a proxy on a loopback address so that Bazel, Gradle, ccache, sccache, Turborepo, Nx and
    /// other build tools can use a project's cache. Keep the proxy running while you build.
    #[command(after_help = examples![
        "stead door --project web",
        "# In another terminal, configure Bazel to use the proxy",
        "stead door --project web --lines bazel >> ~/.bazelrc",
    ])]
    Door(remote::door::Door),
    /// Inspect, verify and clean up the farm's cache
    #[command(after_help = examples![
        "stead cache stats",
        "# Show what garbage collection would delete",
        "stead cache gc",
        "stead cache forget --project web --steps --delete",
    ])]
    Cache(operate::cache::Cache),
    /// Back up the farm's state to a file
    ///
    /// The farm keeps running during the backup. The file does not include sources, logs, artifacts
    /// or cache entries, so back up the object store separately; see ops/runbooks/backup.md.
    #[command(after_help = examples!["stead backup farm.backup --include-keys"])]
    Backup(args::Backup),
    /// Create a new farm from a backup
    ///
    /// Writes the data directory for the first coordinator of the new farm. Stop the old farm
    /// first; see ops/runbooks/backup.md.
    #[command(after_help = examples![
        "stead restore farm.backup --keys farm.backup.keys \\",
        "  --data-dir /var/lib/steading --object-store s3://acme-farm/objects",
        "# Restore the latest hourly backup",
        "stead restore --backup-store s3://acme-backups/farm \\",
        "  --private-key-file recovery.key --data-dir /var/lib/steading \\",
        "  --object-store s3://acme-farm/objects",
    ])]
    Restore(args::Restore),
    /// Rebuild a cluster that has lost its quorum from one coordinator
    ///
    /// Turns the data directory of a stopped coordinator into a new cluster with one member. Any
    /// change that had not been replicated to this coordinator is lost. Use this command only if a
    /// majority of the coordinators cannot be restarted; see ops/runbooks/lost-quorum.md.
    #[command(after_help = examples![
        "# Run on each surviving coordinator to find the most recent state",
        "stead recover --data-dir /var/lib/steading --show",
        "# Run on the chosen coordinator only",
        "stead recover --data-dir /var/lib/steading --i-accept-data-loss",
    ])]
    Recover(args::Recover),
    /// Log in to a farm with a join token
    ///
    /// Exchanges the token for a client certificate and writes a context file, which later commands
    /// use to connect to the farm. An admin creates the token with `stead token create --role
    /// client`.
    #[command(after_help = examples![
        "stead login --token \"$TOKEN\" --coordinator https://10.0.0.1:7000",
    ])]
    Login(args::Login),
    /// Manage join tokens for users, agents and coordinators
    ///
    /// A join token is a short-lived secret that a new user, agent or coordinator exchanges for a
    /// certificate.
    #[command(after_help = examples![
        "stead token create --role client --name ada",
        "stead token create --role agent --uses 20 --ttl 12h",
        "stead token list",
    ])]
    Token(args::Token),
    /// Provide self-hosted runners to GitHub, Gitea or Forgejo
    ///
    /// A runner bridge lets the built-in CI of a forge (GitHub, Gitea or Forgejo) run its jobs on
    /// the farm's agents, with an ephemeral runner for each job. The forge still schedules the
    /// workflows.
    #[command(after_help = examples![
        "stead bridge github https://github.com/acme --app 123456 --key app.pem \\",
        "  --runner actions-runner-linux-x64.tar.gz",
        "stead bridge list",
    ])]
    Bridge(setup::bridge::Bridge),
    /// Let other CI systems authenticate with OIDC tokens
    ///
    /// An issuer tells the farm which OIDC tokens to accept from another CI system, such as GitHub
    /// Actions. That system's jobs can then connect to the farm with their OIDC tokens instead of a
    /// stored key.
    #[command(after_help = examples![
        "stead issuer add ci --url https://token.actions.githubusercontent.com \\",
        "  --claim repository_id=123456",
        "stead issuer list",
    ])]
    Issuer(access::oidc::issuer::Issuer),
    /// Manage the keys that sign releases and OIDC tokens
    #[command(after_help = examples![
        "stead keys list",
        "# Save the public keys for `stead verify --key`",
        "stead keys export --project web > web.pem",
    ])]
    Keys(access::oidc::keys::Keys),
    /// Revoke the access of a user, agent or coordinator
    ///
    /// The farm rejects all requests from that user, agent or coordinator, and closes its
    /// connections. Use `stead allow` to restore access.
    #[command(after_help = examples![
        "stead deny client/ada --reason 'laptop stolen'",
        "stead deny --list",
    ])]
    Deny(args::Deny),
    /// Restore access that `stead deny` revoked
    #[command(after_help = examples!["stead allow client/ada"])]
    Allow(args::Allow),
    /// Show or change the cluster of coordinators
    #[command(after_help = examples![
        "stead cluster status",
        "# Move leadership to another coordinator",
        "stead cluster transfer",
        "stead cluster remove 3",
    ])]
    Cluster(operate::cluster::Cluster),
    /// Start a trial farm on this machine
    ///
    /// Starts several coordinators and agents as separate processes and prints how to submit a
    /// workflow to them. Ctrl-C stops the farm.
    #[command(after_help = examples![
        "stead dev",
        "# Serve the web UI, and take actions from a mirror",
        "stead dev --http 127.0.0.1:8080 -- --actions '*=/srv/mirror'",
    ])]
    Dev(start::dev::Dev),
    /// Generate shell completions
    #[command(after_help = examples![
        "stead completions bash > ~/.local/share/bash-completion/completions/stead",
        "stead completions fish > ~/.config/fish/completions/stead.fish",
    ])]
    Completions(args::Completions),
    /// Generate man pages
    #[command(after_help = examples!["stead man ~/.local/share/man"])]
    Man(args::Man),
}
