//! Persists a checkout's token for Git in later steps.
//!
//! As in v6 of `actions/checkout`, the repository's configuration has an `includeIf` for a file
//! `git-credentials-*.config` in `RUNNER_TEMP`. Actions that use their own token remove the include
//! or the file, because GitHub rejects a request with two tokens.
//!
//! Unlike on GitHub, the credentials file does not hold the token itself, but includes a second
//! file with the token. An artifact contains the second file only if its path is listed explicitly.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use steading_cas::source::quoted;

use super::inputs::Checkout;
use crate::containers::{DOCKER_ACTION_FILE_COMMANDS, DOCKER_ACTION_WORKSPACE};
use crate::exec::workspace::TOKEN_FILES;
use crate::runner::outcome::StepEnd;
use crate::runner::state::{JobState, path_text};

/// An `includeIf` entry in the repository's Git configuration.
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

/// Writes the token file. Returns the `includeIf` entries that load it from the checkout, its
/// worktrees and Docker actions.
///
/// If no token is to be persisted, returns no entries and empties the file, because existing
/// submodules may still include it from an earlier checkout.
pub(super) fn persist(state: &JobState<'_>, checkout: &Checkout) -> Result<Vec<Include>, StepEnd> {
    let line = header(state, checkout)?.filter(|_| checkout.persist_credentials);
    if line.is_none() && checkout.clean && checkout.persist_credentials {
        return Ok(Vec::new());
    }
    let (folder, origin) =
        (checkout.directory(state), checkout.origin.as_deref().unwrap_or_default());
    let text = line.map(|it| format!("[http \"{origin}/\"]\n\textraheader = {}\n", quoted(&it)));
    let text = text.unwrap_or_default();
    let (name, file) = write(state, checkout, &text)?;
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let temp = &state.workspace.step_paths().temp;
    let names_it = format!("[include]\n\tpath = {}\n", quoted(&path_text(&file)));
    let put = |temp| state.workspace.replace_in(&temp, &name, names_it.as_bytes());
    state.workspace.create_dir(temp).and_then(put).map_err(failed)?;
    let in_images = Path::new(DOCKER_ACTION_WORKSPACE).join(&checkout.path);
    Ok(vec![
        Include::new(&folder, ".git", &temp.join(&name)),
        Include::new(&folder, ".git/worktrees/*", &temp.join(&name)),
        Include::new(&in_images, ".git", &Path::new(DOCKER_ACTION_FILE_COMMANDS).join(&name)),
    ])
}

/// Writes `text` to the token file. Returns the file's name and its path as seen by steps.
pub(super) fn write(
    state: &JobState<'_>,
    checkout: &Checkout,
    text: &str,
) -> Result<(String, PathBuf), StepEnd> {
    let name = format!("{}.config", stem(checkout));
    let file = state.workspace.put_shared(&name, text.as_bytes(), false).map_err(failed)?;
    Ok((name, file))
}

/// Returns the file name prefix of this checkout's credential files.
pub(super) fn stem(checkout: &Checkout) -> String {
    let folder = blake3::hash(checkout.path.as_os_str().as_encoded_bytes()).to_hex();
    format!("{TOKEN_FILES}{folder:.16}")
}

fn failed(error: impl std::fmt::Display) -> StepEnd {
    StepEnd::failure(format!("cannot write the Git credentials file: {error}"))
}

/// Returns the HTTP authorization header and masks its value. Returns `None` if there is no token
/// or the remote does not use HTTP.
pub(super) fn header(state: &JobState<'_>, checkout: &Checkout) -> Result<Option<String>, StepEnd> {
    if checkout.token.is_empty() || checkout.origin.is_none() {
        return Ok(None);
    }
    let pair = format!("x-access-token:{}", checkout.token);
    let basic = base64::engine::general_purpose::STANDARD.encode(pair);
    state.secrets.add(&basic).map_err(|error| StepEnd::failure(error.to_string()))?;
    Ok(Some(format!("AUTHORIZATION: basic {basic}")))
}
