//! A checkout with `ssh-key`: its files lie with the token's, and the repository's settings only name them.

use super::super::super::end::StepEnd;
use super::super::super::state::{JobState, path_text};
use super::inputs::{Checkout, Ssh};
use super::token::stem;
use crate::containers::FILES_OF_IMAGES;
use crate::workspace::Workspace;

/// From "GitHub's SSH key fingerprints" of its documentation: SHA256:+DiY3wvvV6TuJJhbpZisF/zLDA0zPMSvHdkr4UvCOqU.
const GITHUB: &str =
    "github.com ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl";

/// What git is to start for ssh: in steps, and in an action that is an image, which calls the folder otherwise.
pub(super) fn command(state: &JobState<'_>, checkout: &Checkout) -> Option<String> {
    let ssh = checkout.ssh.as_ref()?;
    let name = name(checkout, ssh);
    let ours = path_text(&state.workspace.seen().files).replace('\'', r"'\''");
    // Within quotes of ssh, which has tokens like `%h`.
    let said = ours.replace('%', "%%").replace('"', r#"\""#);
    let folder =
        format!("$(test -e '{ours}/{name}.key' && echo '{said}' || echo {FILES_OF_IMAGES})");
    let strict = if ssh.strict { " -o StrictHostKeyChecking=yes -o CheckHostIP=no" } else { "" };
    Some(format!(
        r#"ssh -o "IdentityFile=\"{folder}/{name}.key\"" -o "UserKnownHostsFile=\"{folder}/{name}.hosts\" \"$HOME/.ssh/known_hosts\""{strict}"#
    ))
}

/// Writes the files that [`command`] names.
pub(super) fn write(state: &JobState<'_>, checkout: &Checkout) -> Result<(), StepEnd> {
    let Some(ssh) = &checkout.ssh else { return Ok(()) };
    let (key, hosts) = (format!("{}\n", ssh.key), format!("{}\n{GITHUB}\n", ssh.known_hosts));
    for (end, text) in [("key", key), ("hosts", hosts)] {
        // The steps' own: ssh takes no key that others may read.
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

/// Where no credentials are to stay, removes the keys of all checkouts into this folder: submodules may still name one.
pub(super) fn forget(state: &JobState<'_>, checkout: &Checkout) -> Result<(), StepEnd> {
    if checkout.persist_credentials {
        return Ok(());
    }
    let beginning = format!("{}-", stem(checkout));
    let removed = Workspace::remove_shared(state.workspace.root(), |it| it.starts_with(&beginning));
    removed.map_err(|error| StepEnd::failure(format!("cannot remove the `ssh-key` files: {error}")))
}

/// Another one for each key: a step may have moved an earlier checkout out of this folder.
fn name(checkout: &Checkout, ssh: &Ssh) -> String {
    let what = blake3::hash(format!("{}\0{}", ssh.key, ssh.known_hosts).as_bytes()).to_hex();
    format!("{}-{what:.8}", stem(checkout))
}
