//! Supports the `ssh-key` input. The key and known-hosts files are stored next to the token file,
//! and the repository's configuration contains only their paths.

use super::inputs::{Checkout, Ssh};
use super::token::stem;
use crate::containers::DOCKER_ACTION_FILE_COMMANDS;
use crate::exec::workspace::Workspace;
use crate::runner::outcome::StepEnd;
use crate::runner::state::{JobState, path_text};

/// GitHub's host key, from "GitHub's SSH key fingerprints" in its documentation:
/// SHA256:+DiY3wvvV6TuJJhbpZisF/zLDA0zPMSvHdkr4UvCOqU.
const GITHUB_HOST_KEY: &str =
    "github.com ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl";

/// Returns the SSH command for Git. The command works both in ordinary steps and in Docker actions,
/// which see the key's directory at a different path.
pub(super) fn command(state: &JobState<'_>, checkout: &Checkout) -> Option<String> {
    let ssh = checkout.ssh.as_ref()?;
    let name = name(checkout, ssh);
    let ours = path_text(&state.workspace.step_paths().files).replace('\'', r"'\''");
    // Escape the path for ssh, which parses quotes and expands tokens such as `%h`.
    let escaped = ours.replace('%', "%%").replace('"', r#"\""#);
    let folder = format!(
        "$(test -e '{ours}/{name}.key' && echo '{escaped}' || echo {DOCKER_ACTION_FILE_COMMANDS})"
    );
    let strict = if ssh.strict { " -o StrictHostKeyChecking=yes -o CheckHostIP=no" } else { "" };
    Some(format!(
        r#"ssh -o "IdentityFile=\"{folder}/{name}.key\"" -o "UserKnownHostsFile=\"{folder}/{name}.hosts\" \"$HOME/.ssh/known_hosts\""{strict}"#
    ))
}

/// Writes the key and known-hosts files that [`command`] refers to.
pub(super) fn write(state: &JobState<'_>, checkout: &Checkout) -> Result<(), StepEnd> {
    let Some(ssh) = &checkout.ssh else { return Ok(()) };
    let (key, hosts) =
        (format!("{}\n", ssh.key), format!("{}\n{GITHUB_HOST_KEY}\n", ssh.known_hosts));
    for (end, text) in [("key", key), ("hosts", hosts)] {
        // Make the files private to the job's user, because ssh rejects a key that others can read.
        let put = state.workspace.put_shared(
            &format!("{}.{end}", name(checkout, ssh)),
            text.as_bytes(),
            true,
        );
        put.map_err(|error| {
            StepEnd::failure(format!("cannot write the `ssh-key` files: {error}"))
        })?;
    }
    Ok(())
}

/// With `persist-credentials: false`, removes the keys of every checkout into this directory.
/// Submodules may still refer to an earlier checkout's key.
pub(super) fn remove_unpersisted_keys(
    state: &JobState<'_>,
    checkout: &Checkout,
) -> Result<(), StepEnd> {
    if checkout.persist_credentials {
        return Ok(());
    }
    let beginning = format!("{}-", stem(checkout));
    let removed = Workspace::remove_shared(state.workspace.root(), |it| it.starts_with(&beginning));
    removed.map_err(|error| StepEnd::failure(format!("cannot remove the `ssh-key` files: {error}")))
}

/// Returns the base name of the key's files. The name includes a hash of the key, because an
/// earlier checkout of the same path may have been moved elsewhere and still need its own key.
fn name(checkout: &Checkout, ssh: &Ssh) -> String {
    let what = blake3::hash(format!("{}\0{}", ssh.key, ssh.known_hosts).as_bytes()).to_hex();
    format!("{}-{what:.8}", stem(checkout))
}
