//! `actions/checkout`: puts the run's source tree into the workspace, with a `.git` of its own.
//!
//! What the run has brought along needs no git here. All else is git's work, which runs as a
//! step's processes do: never as the agent, in a folder that a job can write to.

mod inputs;
mod programs;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use base64::Engine as _;
use steading_cas::Dir;
use steading_cas::source::{self, Depth, Head};
use steading_cas::tree::{Materialize, TreeError, materialize_in};
use steading_model::{Conclusion, Digest, FailureClass};
use tokio_util::sync::CancellationToken;

use super::super::Host;
use super::super::output::StepOutput;
use super::super::state::{JobState, path_text};
use super::super::step::{Executed, Given, StepEnd};
use crate::cached::SideEffects;
use crate::workspace::leaves_workspace;
use inputs::{Checkout, Submodules, config, leaves};

/// Most bytes that are read of a repository's settings.
const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// Writes what the run has brought along.
pub(super) async fn run(
    state: &mut JobState<'_>,
    host: &mut Host<'_>,
    with: &BTreeMap<String, String>,
    output: &mut StepOutput,
) -> Executed {
    let checkout = Checkout::read(state, with)?;
    let mut end = StepEnd::new(Conclusion::Success, "");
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
            false => StepEnd::failure(format!("the folder cannot be made: {error}")),
        })?;
        return Ok((end, SideEffects::default()));
    }
    match put(state, host, &checkout, output).await {
        // What somebody removed behind the store's back is brought anew.
        Err(end) if end.class == Some(FailureClass::Cache) => {
            if let Ok(source) = state.spec.source.parse::<Digest>()
                && host.blobs.fetch_tree(&source).await.is_err_and(|it| it.is_transient())
            {
                // The farm was waited for already.
                return Err(end);
            }
            put(state, host, &checkout, output).await?;
        }
        put => put?,
    }
    state.source_at.clone_from(&checkout.inside);
    for (name, member) in [("ref", "ref"), ("commit", "sha")] {
        let value = state.github_member(member).unwrap_or_default();
        end.outputs.push((name.to_owned(), value));
    }
    Ok((end, SideEffects::default()))
}

/// Lets git do what is left to do, once [`run`] went well.
pub(super) async fn run_programs(
    state: &mut JobState<'_>,
    host: &mut Host<'_>,
    with: &BTreeMap<String, String>,
    output: &mut StepOutput,
    step: (&Given<'_>, &CancellationToken),
    mut end: StepEnd,
) -> Executed {
    let checkout = Checkout::read(state, with)?;
    let outputs = programs::run(state, host, &checkout, output, step).await?;
    end.outputs.extend(outputs);
    Ok((end, SideEffects::default()))
}

async fn put(
    state: &JobState<'_>,
    host: &Host<'_>,
    checkout: &Checkout,
    output: &mut StepOutput,
) -> Result<(), StepEnd> {
    let digest = |text: &str| text.parse::<Digest>().map_err(|error| config(&error.to_string()));
    let source = digest(&state.spec.source)?;
    let repository = match state.spec.git.as_str() {
        "" => None,
        repository => Some(digest(repository)?),
    };
    let gone = |what: &str, error: steading_cas::BlobsError| StepEnd {
        class: Some(FailureClass::Cache),
        ..StepEnd::failure(format!(
            "the source{what} cannot be had: {}",
            steading_base::in_one_line(&error)
        ))
    };
    let blobs = host.blobs.insisting();
    let tree = blobs.fetch_tree(&source).await.map_err(|error| gone(" tree", error))?;
    let history = match &repository {
        Some(root) => Some(blobs.fetch_tree(root).await),
        None => None,
    };
    let history = history.transpose().map_err(|error| gone("'s repository", error))?;
    let store = host.blobs.local().cloned().ok_or_else(|| config("no local store"))?;

    let options = Materialize { owner: state.workspace.user(), ..Materialize::WRITABLE };
    let (workspace, owner) = (state.workspace.clone(), state.workspace.user());
    let (inside, clean, depth) = (checkout.inside.clone(), checkout.clean, checkout.depth);
    let commit = state.github_member("sha").unwrap_or_default();
    let (git_ref, url) = (checkout.named.clone(), checkout.url.clone());
    let mut settings =
        if repository.is_some() { credentials(state, checkout)? } else { String::new() };
    if let Some((owner, _)) = url.rsplit_once('/').filter(|_| checkout.is_nowhere) {
        // At the forge it may be anybody's. The name is one that nobody can have: RFC 2606.
        let made_up = source::quoted(&format!("{owner}/"));
        settings += &format!(
            "[url \"https://the-source-has-no-remote.invalid/\"]\n\tinsteadOf = {made_up}\n"
        );
    }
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
        let head = Head { commit, git_ref, depth, submodules, url, config: &settings };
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
                let why = format!("the source tree cannot be written: {error:#}");
                let class = is_missing.then_some(FailureClass::Cache);
                StepEnd { class: class.or(Some(FailureClass::User)), ..StepEnd::failure(why) }
            }
        })?;
    drop((tree, history));

    let git = match laid {
        Some(Depth { commits: 0, .. }) => "with all history".to_owned(),
        Some(Depth { commits: 1, .. }) => "with its last commit".to_owned(),
        Some(Depth { commits, .. }) => format!("with its last {commits} commits"),
        None => "without a .git: the run came without a repository".to_owned(),
    };
    output.line(&format!("checked out {}, {git}", super::files(summary.files)));
    if !lacking.is_empty() {
        output.warning(&format!(
            "git fetches `{}`, without what was changed there: a submodule comes along with the run only where \
             its history can be read, and the workflow's own file says `submodules`",
            lacking.join("`, `")
        ));
    }
    if let Some(laid) = laid.filter(|laid| lacks(*laid, depth)) {
        output.warning(&format!(
            "fetch-depth {} did not come along with the run, which has {}: write it as a number \
             into the workflow's own file",
            depth.commits, laid.commits
        ));
    }
    Ok(())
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

/// Lines of the repository's settings by which git finds the token.
fn credentials(state: &JobState<'_>, checkout: &Checkout) -> Result<String, StepEnd> {
    let Some(file) = write_token(state, checkout)? else { return Ok(String::new()) };
    let lines =
        |it| format!("[includeIf {}]\n\tpath = {}\n", source::quoted(it), source::quoted(&file));
    Ok(git_dirs(&checkout.folder(state)).iter().map(String::as_str).map(lines).collect())
}

/// The conditions of `includeIf` for a checkout and for its worktrees.
fn git_dirs(folder: &Path) -> [String; 2] {
    let folder = path_text(folder).replace('\\', "\\\\").replace('[', "\\[");
    [".git", ".git/worktrees/*"].map(|it| format!("gitdir:{folder}/{it}"))
}

/// Writes the token, and settings that name it, beside the workspace, so that an artifact of that does not hold it. Returns where
/// those are, if a token is to stay. If none is, both are emptied: submodules that are left as they are still ask those of an earlier checkout.
///
/// Git has it from a credential helper (`gitcredentials(7)`), not as a header: an action that sets its own would not find
/// ours to take it away, and GitHub refuses a request with two.
fn write_token(state: &JobState<'_>, checkout: &Checkout) -> Result<Option<String>, StepEnd> {
    let stays = header(state, checkout)?.is_some() && checkout.persist_credentials;
    if !stays && checkout.clean && checkout.persist_credentials {
        return Ok(None);
    }
    let name = blake3::hash(checkout.folder(state).as_os_str().as_encoded_bytes()).to_hex();
    let put = |kind: &str, text: String| {
        let text = if stays { text.as_bytes() } else { &[] };
        let file = state.workspace.put_shared(&format!("git-{kind}-{name:.16}"), text, true);
        file.map(|it| path_text(&it))
            .map_err(|error| StepEnd::failure(format!("the token cannot be kept: {error}")))
    };
    let answer = put("token", format!("username=x-access-token\npassword={}\n", checkout.token))?;
    let helper = source::quoted(&format!("!cat '{}'; :", answer.replace('\'', r"'\''")));
    let origin = source::quoted(checkout.origin().unwrap_or_default());
    // The empty one puts the others out of use: git would give them the token to keep.
    let file =
        put("credentials", format!("[credential {origin}]\n\thelper =\n\thelper = {helper}\n"))?;
    Ok(stays.then_some(file))
}

/// The line of a request that holds the token, if there is one and a server to take it.
fn header(state: &JobState<'_>, checkout: &Checkout) -> Result<Option<String>, StepEnd> {
    if checkout.token.is_empty() || checkout.origin().is_none() {
        return Ok(None);
    }
    let pair = format!("x-access-token:{}", checkout.token);
    let basic = base64::engine::general_purpose::STANDARD.encode(pair);
    state.secrets.add(&basic).map_err(|error| StepEnd::failure(error.to_string()))?;
    Ok(Some(format!("AUTHORIZATION: basic {basic}")))
}
