//! A checkout with `ssh-key`: its files lie with the token's, and the repository's settings only name them.

use std::path::{Path, PathBuf};

use super::super::super::end::StepEnd;
use super::super::super::state::{JobState, path_text};
use super::inputs::Checkout;
use super::token::stem;
use crate::containers::FILES_OF_IMAGES;

/// From "GitHub's SSH key fingerprints" of its documentation: SHA256:+DiY3wvvV6TuJJhbpZisF/zLDA0zPMSvHdkr4UvCOqU.
const GITHUB: &str =
    "github.com ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl";

/// What the inputs say.
pub(super) struct Ssh {
    pub(super) key: String,
    pub(super) known_hosts: String,
    pub(super) strict: bool,
}

/// The address by ssh of a repository that is served by HTTP. Its port says nothing of that of ssh.
pub(super) fn address(url: &str, user: &str) -> Option<String> {
    let rest = url.strip_prefix("https://").or(url.strip_prefix("http://"))?;
    let (server, path) = rest.split_once('/')?;
    let host = server.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
    let path = path.trim_end_matches('/');
    let path = path.strip_suffix(".git").unwrap_or(path);
    Some(format!("{user}@{}:{path}.git", host.map_or(server, |(host, _)| host)))
}

/// What git is to start for ssh: in steps, and in an action that is an image.
pub(super) fn command(state: &JobState<'_>, checkout: &Checkout) -> Option<String> {
    let ssh = checkout.ssh.as_ref()?;
    let places = |end: &str| {
        let name = format!("{}.{end}", stem(checkout));
        [state.workspace.shared_file(&name), Path::new(FILES_OF_IMAGES).join(name)]
    };
    Some(command_of(&places("key"), &places("hosts"), ssh.strict))
}

/// Unlike `-i`, these options say nothing of a file that is not there.
fn command_of(keys: &[PathBuf], hosts: &[PathBuf], strict: bool) -> String {
    // Within quotes of ssh, which has tokens like `%h`, within those of the shell.
    let quoted = |path: &PathBuf| {
        let path = path_text(path).replace('%', "%%").replace('"', r#"\""#);
        format!("\"{}\"", path.replace('\'', r"'\''"))
    };
    let keys =
        String::from_iter(keys.iter().map(|it| format!(" -o 'IdentityFile={}'", quoted(it))));
    let hosts = Vec::from_iter(hosts.iter().map(quoted)).join(" ");
    let strict = if strict { " -o StrictHostKeyChecking=yes -o CheckHostIP=no" } else { "" };
    format!(r#"ssh{keys} -o 'UserKnownHostsFile={hosts} "'"$HOME"'/.ssh/known_hosts"'{strict}"#)
}

/// Writes the files that [`command`] names, or without `wanted` empties them.
pub(super) fn write(
    state: &JobState<'_>,
    checkout: &Checkout,
    wanted: bool,
) -> Result<(), StepEnd> {
    let Some(ssh) = &checkout.ssh else { return Ok(()) };
    let (key, hosts) = (format!("{}\n", ssh.key), format!("{}\n{GITHUB}\n", ssh.known_hosts));
    for (end, text) in [("key", key), ("hosts", hosts)] {
        let (name, text) = (format!("{}.{end}", stem(checkout)), if wanted { &text } else { "" });
        // The steps' own: ssh takes no key that others may read.
        let put = state.workspace.put_shared(&name, text.as_bytes(), true);
        put.map_err(|error| StepEnd::failure(format!("`ssh-key` cannot be kept: {error}")))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_keeps_host_and_path() {
        for (url, want) in [
            ("https://forge.example/o/r", Some("git@forge.example:o/r.git")),
            ("http://forge.example:3000/a/o/r.git/", Some("git@forge.example:a/o/r.git")),
            ("https://[::1]/o/r", Some("git@[::1]:o/r.git")),
            ("https://[::1]:8443/o/r", Some("git@[::1]:o/r.git")),
            ("/srv/o/r", None),
        ] {
            assert_eq!(address(url, "git").as_deref(), want);
        }
    }
}
