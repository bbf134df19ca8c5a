//! Where the git of later steps finds a checkout's token: as with the action's release 6, by `includeIf` and a file
//! `git-credentials-*.config` in RUNNER_TEMP. Actions that have a token of their own take one of these away, for GitHub
//! refuses a request with two. Here that file only names another one, which no cached step gets, and no artifact that does not name it.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use steading_cas::source::quoted;

use super::super::super::end::StepEnd;
use super::super::super::state::{JobState, path_text};
use super::inputs::Checkout;
use crate::containers::{FILES_OF_IMAGES, WORKSPACE_OF_IMAGES};
use crate::workspace::TOKEN_FILES;

/// An `includeIf` of the repository's settings.
pub(super) struct Include {
    pub(super) condition: String,
    pub(super) path: String,
}

impl Include {
    fn new(folder: &Path, git_dir: &str, path: &Path) -> Self {
        let pattern = path_text(&folder.join(git_dir)).replace('\\', r"\\").replace('[', r"\[");
        Self { condition: format!("gitdir:{pattern}"), path: path_text(path) }
    }

    pub(super) fn lines(&self) -> String {
        format!("[includeIf {}]\n\tpath = {}\n", quoted(&self.condition), quoted(&self.path))
    }
}

/// Writes the token down. Returns what leads there from the checkout, from its worktrees and from an action that is an image.
/// If none is to stay, nothing, and its file is emptied: submodules that are left as they are still ask that of an earlier checkout.
pub(super) fn keep(state: &JobState<'_>, checkout: &Checkout) -> Result<Vec<Include>, StepEnd> {
    let line = header(state, checkout)?.filter(|_| checkout.persist_credentials);
    if line.is_none() && checkout.clean && checkout.persist_credentials {
        return Ok(Vec::new());
    }
    let (folder, origin) = (checkout.folder(state), checkout.origin.as_deref().unwrap_or_default());
    let text = line.map(|it| format!("[http \"{origin}/\"]\n\textraheader = {}\n", quoted(&it)));
    let text = text.unwrap_or_default();
    let (name, file) = write(state, checkout, &text)?;
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let temp = &state.workspace.seen().temp;
    let names_it = format!("[include]\n\tpath = {}\n", quoted(&path_text(&file)));
    let put = |temp| state.workspace.replace_in(&temp, &name, names_it.as_bytes());
    state.workspace.make_folder(temp).and_then(put).map_err(failed)?;
    let in_images = Path::new(WORKSPACE_OF_IMAGES).join(&checkout.inside);
    Ok(vec![
        Include::new(&folder, ".git", &temp.join(&name)),
        Include::new(&folder, ".git/worktrees/*", &temp.join(&name)),
        Include::new(&in_images, ".git", &Path::new(FILES_OF_IMAGES).join(&name)),
    ])
}

/// Fills the token's file. Returns its name, and its path for steps.
pub(super) fn write(
    state: &JobState<'_>,
    checkout: &Checkout,
    text: &str,
) -> Result<(String, PathBuf), StepEnd> {
    let name = format!("{}.config", stem(checkout));
    let file = state.workspace.put_shared(&name, text.as_bytes(), false).map_err(failed)?;
    Ok((name, file))
}

/// What the names of this checkout's files begin with.
pub(super) fn stem(checkout: &Checkout) -> String {
    let folder = blake3::hash(checkout.inside.as_os_str().as_encoded_bytes()).to_hex();
    format!("{TOKEN_FILES}{folder:.16}")
}

fn failed(error: impl std::fmt::Display) -> StepEnd {
    StepEnd::failure(format!("cannot write the Git credentials file: {error}"))
}

/// The line of a request that holds the token, if there is one and a server to take it.
pub(super) fn header(state: &JobState<'_>, checkout: &Checkout) -> Result<Option<String>, StepEnd> {
    if checkout.token.is_empty() || checkout.origin.is_none() {
        return Ok(None);
    }
    let pair = format!("x-access-token:{}", checkout.token);
    let basic = base64::engine::general_purpose::STANDARD.encode(pair);
    state.secrets.add(&basic).map_err(|error| StepEnd::failure(error.to_string()))?;
    Ok(Some(format!("AUTHORIZATION: basic {basic}")))
}
