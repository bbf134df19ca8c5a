//! A checkout with `ssh-key`: its files lie with the token's, and the repository's settings only name them.

use super::super::super::end::StepEnd;
use super::super::super::state::{JobState, path_text};
use super::inputs::Checkout;
use super::token::stem;
use crate::containers::FILES_OF_IMAGES;
use crate::workspace::Workspace;

/// From "GitHub's SSH key fingerprints" of its documentation: SHA256:+DiY3wvvV6TuJJhbpZisF/zLDA0zPMSvHdkr4UvCOqU.
const GITHUB: &str =
    "github.com ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl";

/// What the inputs say.
pub(super) struct Ssh {
    pub(super) key: String,
    pub(super) known_hosts: String,
    pub(super) strict: bool,
}

/// The address by ssh of a repository that is served by HTTP. Neither the port nor the path of `server` count there.
pub(super) fn address(url: &str, server: &str, user: &str) -> Option<String> {
    let rest = url.strip_prefix("https://").or(url.strip_prefix("http://"))?;
    let (place, path) = rest.split_once('/')?;
    let host = place.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
    let path = url.strip_prefix(server).and_then(|it| it.strip_prefix('/')).unwrap_or(path);
    let path = path.trim_end_matches('/');
    let path = path.strip_suffix(".git").unwrap_or(path);
    Some(format!("{user}@{}:{path}.git", host.map_or(place, |(host, _)| host)))
}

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
        put.map_err(|error| StepEnd::failure(format!("`ssh-key` cannot be kept: {error}")))?;
    }
    Ok(())
}

/// Where no credentials are to stay, removes the keys of all checkouts into this folder: submodules may still name one.
pub(super) fn forget(state: &JobState<'_>, checkout: &Checkout) -> Result<(), StepEnd> {
    if checkout.persist_credentials {
        return Ok(());
    }
    let removed = Workspace::remove_shared(state.workspace.root(), &format!("{}-", stem(checkout)));
    removed.map_err(|error| StepEnd::failure(format!("an `ssh-key` cannot be removed: {error}")))
}

/// Another one for each key: a step may have moved an earlier checkout out of this folder.
fn name(checkout: &Checkout, ssh: &Ssh) -> String {
    let what = blake3::hash(format!("{}\0{}", ssh.key, ssh.known_hosts).as_bytes()).to_hex();
    format!("{}-{what:.8}", stem(checkout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_keeps_host_and_path() {
        for (url, want) in [
            ("https://forge.example/o/r", Some("git@forge.example:o/r.git")),
            ("http://forge.example:3000/a/o/r.git/", Some("git@forge.example:a/o/r.git")),
            ("https://forge.example/gitea/o/r", Some("git@forge.example:o/r.git")),
            ("https://[::1]/o/r", Some("git@[::1]:o/r.git")),
            ("https://[::1]:8443/o/r", Some("git@[::1]:o/r.git")),
            ("/srv/o/r", None),
        ] {
            assert_eq!(address(url, "https://forge.example/gitea", "git").as_deref(), want);
        }
    }
}
