//! `actions/checkout`: writes the run's source tree and a `.git` directory into the workspace.
//!
//! # Design
//!
//! - The agent writes the source that came with the run, without running Git.
//! - Git fetches anything else, as a process of the job and with the step's token. The agent never
//!   runs Git itself in a directory that a job can write to, because Git's configuration can name
//!   programs to run.
//! - A job in a container uses the machine's Git, because many images have none. The container's
//!   Git is used only if the machine's Git cannot work for the image's user.
//! - A checkout of the run's own branch gets the run's commit, whereas GitHub fetches the branch's
//!   newest commit. With a fetch, provenance could name a commit that was not built, and
//!   `stead run` would ignore unpushed changes.
//! - Later steps get Git settings from files, never from `GIT_CONFIG_COUNT`. simple-git 3.36.0,
//!   which actions use, refuses to run if an action passes it an environment that sets Git
//!   configuration through such variables.

mod git;
mod inputs;
mod programs;
mod ssh;
mod token;

use std::io::Read as _;
use std::path::Path;

use steading_cas::Dir;
use steading_cas::source::{self, Depth, Head};
use steading_cas::tree::{Materialize, TreeError, materialize_in};
use steading_model::{Digest, FailureClass};

use super::super::Host;
use super::super::end::StepEnd;
use super::super::given::Work;
use super::super::output::StepOutput;
use super::super::state::JobState;
use super::{Done, With};
use crate::workspace::leaves_workspace;
use inputs::{Checkout, Submodules, config, leaves};

/// Most bytes that are read of a repository's settings.
const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// In the state that [`run`] leaves to [`run_programs`].
const LACKS_HISTORY: &str = "lacks-history";

/// Writes what the run has brought along.
pub(super) async fn run(work: Work<'_, '_, '_>, with: &With) -> Done {
    let Work { state, host, output, .. } = work;
    let checkout = Checkout::read(state, with)?;
    let mut end = StepEnd::success();
    if checkout.elsewhere.is_some() {
        let (workspace, owner) = (state.workspace.clone(), state.workspace.user());
        let (inside, clean, url) = (checkout.inside.clone(), checkout.clean, checkout.url.clone());
        let make = move || {
            let dest = workspace.open()?.make_beneath(&inside, owner)?;
            if clean || !is_of(&dest, &url) { dest.clear() } else { Ok(()) }
        };
        let made = state.blocking(make).await.map_err(|error| config(&error.to_string()))?;
        made.map_err(|error| match leaves_workspace(&error) {
            true => leaves(&checkout.inside),
            false => StepEnd::failure(format!("cannot create the checkout directory: {error}")),
        })?;
        return Ok(end);
    }
    let lacks_history = match put(state, host, &checkout, output).await {
        // What somebody removed behind the store's back is brought anew.
        Err(end) if end.class == Some(FailureClass::Cache) => {
            if let Ok(source) = state.spec.source.parse::<Digest>()
                && host.blobs.fetch_tree(&source).await.is_err_and(|it| it.is_transient())
            {
                // The farm was waited for already.
                return Err(end);
            }
            put(state, host, &checkout, output).await?
        }
        put => put?,
    };
    end.state.extend(lacks_history.then(|| (LACKS_HISTORY.to_owned(), String::new())));
    state.source_at.clone_from(&checkout.inside);
    for (name, member) in [("ref", "ref"), ("commit", "sha")] {
        let value = state.github_member(member).unwrap_or_default();
        end.outputs.push((name.to_owned(), value));
    }
    Ok(end)
}

/// Lets git do what is left to do, once [`run`] went well.
pub(super) async fn run_programs(work: Work<'_, '_, '_>, with: &With, mut end: StepEnd) -> Done {
    let checkout = Checkout::read(work.state, with)?;
    let lacks_history = end.state.pop_if(|(name, _)| name == LACKS_HISTORY).is_some();
    end.outputs.extend(programs::run(work, &checkout, lacks_history).await?);
    Ok(end)
}

/// Answers whether less history came along than is wanted.
async fn put(
    state: &JobState<'_>,
    host: &Host<'_>,
    checkout: &Checkout,
    output: &mut StepOutput,
) -> Result<bool, StepEnd> {
    let digest = |text: &str| text.parse::<Digest>().map_err(|error| config(&error.to_string()));
    let source = digest(&state.spec.source)?;
    let repository = match state.spec.git.as_str() {
        "" => None,
        repository => Some(digest(repository)?),
    };
    let gone = |what: &str, error: steading_cas::BlobsError| {
        let why = steading_base::in_one_line(&error);
        StepEnd::failed(FailureClass::Cache, format!("cannot fetch the source {what}: {why}"))
    };
    let blobs = host.blobs.insisting();
    let tree = blobs.fetch_tree(&source).await.map_err(|error| gone("tree", error))?;
    let history = match &repository {
        Some(root) => Some(blobs.fetch_tree(root).await),
        None => None,
    };
    let history = history.transpose().map_err(|error| gone("repository", error))?;
    let store =
        host.blobs.local().cloned().ok_or_else(|| config("this agent has no local blob store"))?;

    let options = Materialize { owner: state.workspace.user(), ..Materialize::WRITABLE };
    let (workspace, owner) = (state.workspace.clone(), state.workspace.user());
    let (inside, clean, depth) = (checkout.inside.clone(), checkout.clean, checkout.depth);
    let commit = state.github_member("sha").unwrap_or_default();
    let (git_ref, url) = (checkout.named.clone(), checkout.url.clone());
    let includes = if repository.is_some() { token::keep(state, checkout)? } else { Vec::new() };
    let mut settings = String::from_iter(includes.iter().map(token::Include::lines));
    ssh::forget(state, checkout)?;
    let keeps_key = repository.is_some() && checkout.persist_credentials;
    if let Some(command) = ssh::command(state, checkout).filter(|_| keeps_key) {
        ssh::write(state, checkout)?;
        settings += &format!("[core]\n\tsshCommand = {}\n", source::quoted(&command));
    }
    if let Some((owner, _)) = url.rsplit_once('/').filter(|_| checkout.is_nowhere) {
        // At the forge it may be anybody's. The name is one that nobody can have: RFC 2606.
        let made_up = source::quoted(&format!("{owner}/"));
        settings += &format!(
            "[url \"https://the-source-has-no-remote.invalid/\"]\n\tinsteadOf = {made_up}\n"
        );
    }
    // One that is played is nobody's, and no merge. A fork's branch may be called like any of `origin`'s.
    let head = &state.spec.contexts["github"]["event"]["pull_request"]["head"];
    let is_played = head.get("repo").is_none() && head["sha"] == *commit;
    // The base stays where it is, or nothing would differ from it.
    let is_apart = |name: &String| state.github_member("base_ref").as_ref() != Some(name);
    let pulled =
        state.github_member("head_ref").filter(|it| is_played && is_apart(it)).unwrap_or_default();
    let submodules = match checkout.submodules {
        Submodules::No => 0,
        Submodules::Yes => 1,
        Submodules::Recursive => u32::MAX,
    };
    let put = move || {
        // Opened once: what a process of the job does to its name does not move it.
        let dest = workspace.open().and_then(|root| root.make_beneath(&inside, owner))?;
        // As the action has it: another repository's files, or nobody's, never stay.
        if clean || (repository.is_some() && !is_of(&dest, &url)) {
            dest.clear()?;
        }
        let summary = materialize_in(&store, &source, &dest, &options)?;
        let (commit, git_ref, url) = (&*commit, &*git_ref, &*url);
        let head =
            Head { commit, git_ref, pulled: &pulled, depth, submodules, url, config: &settings };
        let Some(root) = repository else { return anyhow::Ok((summary, None, Vec::new())) };
        let laid = source::lay_out(&store, &root, &dest, &head, owner)?;
        Ok((summary, Some(laid), source::lay_out_submodules(&store, &root, &dest, &head, owner)?))
    };
    let put = state.blocking(put).await.map_err(|error| config(&error.to_string()))?;
    let (summary, laid, lacking) =
        put.map_err(|error| match error.downcast_ref().is_some_and(leaves_workspace) {
            true => leaves(&checkout.inside),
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

    let (is_cut, laid) = (laid.is_some_and(|it| it.is_cut), laid.map(|it| it.depth));
    let git = match laid {
        Some(_) if is_cut => "with the history of a shallow clone".to_owned(),
        Some(Depth { commits: 0, .. }) => "with full history".to_owned(),
        Some(Depth { commits: 1, .. }) => "with the latest commit".to_owned(),
        Some(Depth { commits, .. }) => format!("with the latest {commits} commits"),
        None => "without a `.git` directory because the run's source includes no Git repository"
            .to_owned(),
    };
    output.line(&format!("Checked out {} {git}", super::files(summary.files)));
    if !lacking.is_empty() {
        output.warning(&format!(
            "fetching `{}` from the remote, without local changes: a submodule is included in \
             the run's source only if its history is readable and the workflow file itself sets \
             `submodules`",
            lacking.join("`, `")
        ));
    }
    let is_lacking = laid.is_some_and(|laid| lacks(laid, depth) || is_cut && depth.commits != 1);
    // What an action asks for is not the workflow's to write.
    if laid.is_some_and(|laid| laid != depth) && !is_lacking && state.scope.within.is_none() {
        output.warning(&format!(
            "the checkout has more history than `fetch-depth: {}` requests; set `fetch-depth` to \
             a literal number in the workflow file itself",
            depth.commits
        ));
    }
    Ok(is_lacking)
}

/// Whether a checkout of this repository is in the folder.
fn is_of(folder: &Dir, url: &str) -> bool {
    let mut settings = String::new();
    let file = folder.file(Path::new(".git/config"));
    let read = file.and_then(|file| file.take(CONFIG_BYTES_MAX).read_to_string(&mut settings));
    let mut urls = settings.lines().filter_map(|line| line.trim_start().strip_prefix("url = "));
    read.is_ok() && urls.any(|known| known == url || known == source::quoted(url))
}

/// Whether less came than was asked for.
fn lacks(laid: Depth, wanted: Depth) -> bool {
    let fewer = laid.commits > 0 && (wanted.commits == 0 || wanted.commits > laid.commits);
    fewer || (wanted.tags && !laid.tags)
}
