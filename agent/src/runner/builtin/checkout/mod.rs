//! Implements `actions/checkout`. It writes the run's *source*, the snapshot of the repository that
//! was submitted with the run, and a `.git` directory into the workspace.
//!
//! # Design
//!
//! - The agent writes the source snapshot without running Git.
//! - Git fetches anything else, as a process of the job and with the step's token. The agent never
//!   runs Git itself in a directory that a job can write to, because Git's configuration can name
//!   programs to run.
//! - A job in a container uses the host's Git, because many images have none. The container's Git
//!   is used only if the host's Git cannot run as the image's user.
//! - On GitHub, some checkouts get the remote's current state. Here they start from the snapshot,
//!   and [`catch_up`] then updates them from the remote. Every checkout therefore includes the
//!   submitter's local changes.
//! - Later steps get Git settings from files, never from `GIT_CONFIG_COUNT`. Actions use
//!   simple-git, and simple-git 3.36.0 refuses to run with Git configuration in such variables.

mod fetch;
mod git;
mod inputs;
mod ssh;
mod token;
mod update_from_origin;

use steading_cas::Dir;
use steading_cas::source::{self, CheckoutSpec, Depth, Upstream};
use steading_cas::tree::{Materialize, TreeError, materialize_in};
use steading_model::{Digest, FailureClass};

use super::{Done, With};
use crate::exec::workspace::{TOKEN_FILES, leaves_workspace};
use crate::runner::Host;
use crate::runner::outcome::StepEnd;
use crate::runner::output::StepOutput;
use crate::runner::state::JobState;
use crate::runner::step_context::StepContext;
use inputs::{Checkout, Submodules, config_failure, outside_workspace_failure};

/// The state of the checkout that [`run`] passes to [`run_programs`].
struct CheckoutProgress {
    /// The source snapshot has less history than the checkout requests.
    lacks_history: bool,
    upstream: Upstream,
}

impl CheckoutProgress {
    const LACKS_HISTORY: &str = "lacks-history";
    const FROM_FORGE: &str = "from-forge";
    const TRACKED: &str = "tracked";

    /// Encodes the value as entries of the step's state.
    fn into_state(self) -> impl Iterator<Item = (String, String)> {
        let upstream = match self.upstream {
            Upstream::Forge => Some((Self::FROM_FORGE, String::new())),
            Upstream::Tracked(commit) => Some((Self::TRACKED, commit)),
            Upstream::Unknown => None,
        };
        let lacks_history = self.lacks_history.then(|| (Self::LACKS_HISTORY, String::new()));
        upstream.into_iter().chain(lacks_history).map(|(name, value)| (name.to_owned(), value))
    }

    fn from_state(state: Vec<(String, String)>) -> Self {
        let mut written = Self { lacks_history: false, upstream: Upstream::Unknown };
        for (name, value) in state {
            match &*name {
                Self::LACKS_HISTORY => written.lacks_history = true,
                Self::FROM_FORGE => written.upstream = Upstream::Forge,
                Self::TRACKED => written.upstream = Upstream::Tracked(value),
                _ => (),
            }
        }
        written
    }
}

/// Runs the in-process phase of a checkout. Writes the run's source snapshot, or only prepares the
/// directory if Git must fetch the content.
pub(super) async fn run(work: StepContext<'_, '_, '_>, with: &With) -> Done {
    let StepContext { state, host, output, .. } = work;
    let checkout = Checkout::read(state, with)?;
    let mut end = StepEnd::success();
    if checkout.remote_ref.is_some() {
        let (workspace, owner) = (state.workspace.clone(), state.workspace.user());
        let (inside, clean, url) = (checkout.path.clone(), checkout.clean, checkout.url.clone());
        let make = move || {
            let dest = workspace.open()?.make_beneath(&inside, owner)?;
            // Without `clean`, keep the earlier checkout intact. Git needs its index to update the
            // files.
            if !clean && source::is_checkout_of(&dest, &url) {
                return Ok(());
            }
            reuse_or_clear(&dest, &url, clean, owner).map(drop)
        };
        let made =
            state.blocking(make).await.map_err(|error| config_failure(&error.to_string()))?;
        made.map_err(|error| match leaves_workspace(&error) {
            true => outside_workspace_failure(&checkout.path),
            false => StepEnd::failure(format!("cannot create the checkout directory: {error}")),
        })?;
        return Ok(end);
    }
    let written = match write_source(state, host, &checkout, output).await {
        // Retry once. A blob may have been deleted from the local store by another program, and the
        // retry fetches it again.
        Err(end) if end.class == Some(FailureClass::Cache) => {
            if let Ok(source) = state.spec.source.parse::<Digest>()
                && host.blobs.fetch_tree(&source).await.is_err_and(|it| it.is_transient())
            {
                // Give up on a transient error, because `fetch_tree` has already retried it.
                return Err(end);
            }
            write_source(state, host, &checkout, output).await?
        }
        write_source => write_source?,
    };
    end.state.extend(written.into_state());
    state.source_dir.clone_from(&checkout.path);
    for (name, member) in [("ref", "ref"), ("commit", "sha")] {
        let value = state.github_member(member).unwrap_or_default();
        end.outputs.push((name.to_owned(), value));
    }
    Ok(end)
}

/// Runs the phase of a checkout that needs Git, after [`run`] has succeeded.
pub(super) async fn run_programs(
    work: StepContext<'_, '_, '_>,
    with: &With,
    mut end: StepEnd,
) -> Done {
    let checkout = Checkout::read(work.state, with)?;
    let written = CheckoutProgress::from_state(std::mem::take(&mut end.state));
    let outputs = fetch::run(work, &checkout, &written).await?;
    end.outputs.retain(|(name, _)| outputs.iter().all(|(newer, _)| newer != name));
    end.outputs.extend(outputs);
    Ok(end)
}

/// Writes the run's source snapshot and its `.git` directory into the workspace.
async fn write_source(
    state: &JobState<'_>,
    host: &Host<'_>,
    checkout: &Checkout,
    output: &mut StepOutput,
) -> Result<CheckoutProgress, StepEnd> {
    let digest =
        |text: &str| text.parse::<Digest>().map_err(|error| config_failure(&error.to_string()));
    let source = digest(&state.spec.source)?;
    let repository = match state.spec.git.as_str() {
        "" => None,
        repository => Some(digest(repository)?),
    };
    let gone = |what: &str, error: steading_cas::BlobsError| {
        let why = steading_base::format_error_chain(&error);
        StepEnd::failed(FailureClass::Cache, format!("cannot fetch the source {what}: {why}"))
    };
    let blobs = host.blobs.outlasting_outages();
    let tree = blobs.fetch_tree(&source).await.map_err(|error| gone("tree", error))?;
    let history = match &repository {
        Some(root) => Some(blobs.fetch_tree(root).await),
        None => None,
    };
    let history = history.transpose().map_err(|error| gone("repository", error))?;
    let store = host
        .blobs
        .local()
        .cloned()
        .ok_or_else(|| config_failure("this agent has no local blob store"))?;

    let options = Materialize { owner: state.workspace.user(), ..Materialize::WRITABLE };
    let (workspace, owner) = (state.workspace.clone(), state.workspace.user());
    let (inside, clean, depth) = (checkout.path.clone(), checkout.clean, checkout.depth);
    let commit = state.github_member("sha").unwrap_or_default();
    let (git_ref, url) = (checkout.source_ref.clone(), checkout.url.clone());
    let includes = if repository.is_some() { token::persist(state, checkout)? } else { Vec::new() };
    let mut settings = String::from_iter(includes.iter().map(token::Include::lines));
    ssh::remove_unpersisted_keys(state, checkout)?;
    let keeps_key = repository.is_some() && checkout.persist_credentials;
    if let Some(command) = ssh::command(state, checkout).filter(|_| keeps_key) {
        ssh::write(state, checkout)?;
        settings += &format!("[core]\n\tsshCommand = {}\n", source::quoted(&command));
    }
    if let Some((owner, _)) = url.rsplit_once('/').filter(|_| checkout.has_no_remote) {
        // The snapshot has no remote, so its URL is a placeholder that anyone could register on the
        // Git server. Redirect that URL to a reserved `.invalid` host (RFC 2606).
        let made_up = source::quoted(&format!("{owner}/"));
        settings += &format!(
            "[url \"https://the-source-has-no-remote.invalid/\"]\n\tinsteadOf = {made_up}\n"
        );
    }
    let pulled = checkout.synthetic_pr_branch.clone().unwrap_or_default();
    let submodules = match checkout.submodules {
        Submodules::No => 0,
        Submodules::Yes => 1,
        Submodules::Recursive => u32::MAX,
    };
    let lfs = checkout.lfs;
    let write_source = move || {
        // Open the directory once, so that a job process cannot redirect the writes by renaming it.
        let dest = workspace.open().and_then(|root| root.make_beneath(&inside, owner))?;
        let is_reused = match repository {
            Some(_) => reuse_or_clear(&dest, &url, clean, owner)?,
            None if clean => dest.clear().map(|()| false)?,
            None => false,
        };
        let summary = materialize_in(&store, &source, &dest, &options)?;
        let (commit, git_ref, url) = (&*commit, &*git_ref, &*url);
        let head = CheckoutSpec {
            commit,
            git_ref,
            pull_request_branch: &pulled,
            depth,
            submodules,
            url,
            config: &settings,
            lfs,
            is_reused,
        };
        let Some(root) = repository else { return anyhow::Ok((summary, None, Vec::new())) };
        let laid = source::write_git_dir(&store, &root, &dest, &head, owner)?;
        Ok((
            summary,
            Some(laid),
            source::write_submodule_git_dirs(&store, &root, &dest, &head, owner)?,
        ))
    };
    let write_source =
        state.blocking(write_source).await.map_err(|error| config_failure(&error.to_string()))?;
    let (summary, laid, lacking) =
        write_source.map_err(|error| match error.downcast_ref().is_some_and(leaves_workspace) {
            true => outside_workspace_failure(&checkout.path),
            false => {
                let is_missing = matches!(error.downcast_ref(), Some(TreeError::Missing(_)));
                let why = format!("cannot write the source tree: {error:#}");
                StepEnd::failed(
                    if is_missing { FailureClass::Cache } else { FailureClass::User },
                    why,
                )
            }
        })?;
    drop((tree, history));

    let upstream = laid.as_ref().map_or(Upstream::Unknown, |it| it.upstream.clone());
    let push_refusal = laid.as_ref().and_then(|it| it.push_refusal);
    let (is_cut, laid) = (laid.as_ref().is_some_and(|it| it.is_truncated), laid.map(|it| it.depth));
    let git = match laid {
        Some(_) if is_cut => "with the history of a shallow clone".to_owned(),
        Some(Depth { commits: 0, .. }) => "with full history".to_owned(),
        Some(Depth { commits: 1, .. }) => "with the latest commit".to_owned(),
        Some(Depth { commits, .. }) => format!("with the latest {commits} commits"),
        None => "without a `.git` directory because the run's source includes no Git repository"
            .to_owned(),
    };
    output.line(&format!("Checked out {} {git}", super::format_file_count(summary.files)));
    if let Some(refusal) = push_refusal.filter(|_| !checkout.has_no_remote) {
        output.line(&format!("`git push` is disabled because {}", refusal.explanation()));
    }
    if !lacking.is_empty() {
        output.warning(&format!(
            "fetching `{}` from the remote, without local changes: a submodule is included in \
             the run's source only if its history is readable and the workflow file itself sets \
             `submodules`",
            lacking.join("`, `")
        ));
    }
    let is_lacking =
        laid.is_some_and(|laid| lacks_history(laid, depth) || is_cut && depth.commits != 1);
    // Do not warn inside a composite action, whose inputs the workflow's author cannot change.
    if laid.is_some_and(|laid| laid != depth) && !is_lacking && state.scope.composite.is_none() {
        output.warning(&format!(
            "the checkout has more history than `fetch-depth: {}` requests; set `fetch-depth` to \
             a literal number in the workflow file itself",
            depth.commits
        ));
    }
    Ok(CheckoutProgress { lacks_history: is_lacking, upstream })
}

/// Keeps the `.git` of an earlier checkout of `url`, and returns whether there was one. As with the
/// original action, any other content is removed even without `clean`.
fn reuse_or_clear(
    dest: &Dir,
    url: &str,
    clean: bool,
    owner: Option<(u32, u32)>,
) -> std::io::Result<bool> {
    if source::is_checkout_of(dest, url) && source::reuse(dest, clean, TOKEN_FILES, owner).is_ok() {
        return Ok(true);
    }
    dest.clear().map(|()| false)
}

/// Whether the checkout has fewer commits or tags than requested.
fn lacks_history(laid: Depth, wanted: Depth) -> bool {
    let fewer = laid.commits > 0 && (wanted.commits == 0 || wanted.commits > laid.commits);
    fewer || (wanted.tags && !laid.tags)
}
