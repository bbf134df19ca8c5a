//! Determines the repository's name and URL from the Git remote of the source directory.

use std::path::Path;
use std::process::{Command, Stdio};

use steading_cas::source::GitDirs;

use crate::submission::synthetic_event;
use crate::workflow_files;

/// The repository's `owner/name` according to its remote URL, or `local/DIRECTORY` if there is no
/// usable remote.
pub(super) fn repository(source: &Path, remote: Option<&str>) -> String {
    remote.and_then(owner_and_name).unwrap_or_else(|| {
        let folder = source.file_name().map(|name| name.to_string_lossy().into_owned());
        format!("local/{}", folder.unwrap_or_else(|| "source".to_owned()))
    })
}

/// The name of the Git remote that points to the forge. Defaults to `origin`.
pub(super) fn name(source: &Path) -> String {
    section(source).map_or_else(|| "origin".to_owned(), |(name, _)| name)
}

/// Returns the name and the config section of the forge's remote. This is the only remote if there
/// is just one, and otherwise `origin` or `upstream`.
fn section(source: &Path) -> Option<(String, String)> {
    let config = GitDirs::of(workflow_files::repository_root(source)?).common.join("config");
    let config = std::fs::read_to_string(config).ok()?;
    let sections = config.split("[remote \"").skip(1).filter_map(|it| it.split_once("\"]"));
    let (name, section) = match &sections.collect::<Vec<_>>()[..] {
        [only] => *only,
        all => {
            *["origin", "upstream"].iter().find_map(|name| all.iter().find(|it| it.0 == *name))?
        }
    };
    Some((name.to_owned(), section.to_owned()))
}

/// The URL of the forge's remote, with SSH aliases and `insteadOf` shorthands resolved where
/// necessary.
pub(super) fn remote(source: &Path) -> Option<String> {
    let (name, section) = section(source)?;
    let url = section
        .lines()
        .take_while(|line| !line.starts_with('['))
        .find_map(|line| line.trim().strip_prefix("url")?.trim_start().strip_prefix('='))?
        .trim();
    if !clone_url(url).is_empty() {
        // An SSH alias for GitHub can look like a host name, as `github.work` does.
        let is_ssh = !url.starts_with("http") && clone_url(url).starts_with("https://");
        let resolved = (is_ssh && !url.contains("github.com")).then(|| resolve_alias(url));
        let on_github = resolved.flatten().filter(|it| it.starts_with("https://github.com/"));
        return on_github.or_else(|| Some(url.to_owned()));
    }
    // The URL may be a shorthand defined by `url.BASE.insteadOf`. The expanded URL may contain a
    // token, which must be removed.
    let long = synthetic_event::git(source, &["remote", "get-url", "--", &name]);
    let long = long.as_deref().map_or(url, str::trim);
    let long = Some(clone_url(long)).filter(|it| !it.is_empty()).or_else(|| resolve_alias(long));
    long.filter(|it| !it.contains(['?', '@'])).or_else(|| Some(url.to_owned()))
}

/// Returns the last two path components of a URL as `owner/name`.
pub(crate) fn owner_and_name(url: &str) -> Option<String> {
    let path = url.trim_end_matches('/').trim_end_matches(".git");
    let mut parts = path.rsplit(['/', ':', '@']);
    let (name, owner) = (parts.next()?, parts.next()?);
    (!name.is_empty() && !owner.is_empty()).then(|| format!("{owner}/{name}"))
}

/// Converts a remote URL into a URL that jobs can use, without credentials.
///
/// SSH URLs become HTTPS URLs, because jobs do not have the user's SSH keys but may have a token.
/// Returns an empty string if the host is an alias from the user's SSH configuration.
pub(crate) fn clone_url(remote: &str) -> String {
    let of_host = |host: &str, path: &str| match host.contains('.') {
        true => format!("https://{host}{path}"),
        false => String::new(),
    };
    let without_user = |text: &str| text.rsplit_once('@').map_or(text, |(_, host)| host).to_owned();
    match remote.split_once("://") {
        Some((scheme, rest)) => {
            let (server, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let host = without_user(server);
            match scheme {
                "http" | "https" | "file" => format!("{scheme}://{host}{path}"),
                _ => of_host(host.split(':').next().unwrap_or(&host), path),
            }
        }
        None => match remote.split_once(':') {
            Some((host, path)) if !host.contains('/') => {
                of_host(&without_user(host), &format!("/{}", path.trim_start_matches('/')))
            }
            _ => remote.to_owned(),
        },
    }
}

/// The HTTPS URL of an SSH remote whose host may be an alias in the user's SSH configuration.
fn resolve_alias(remote: &str) -> Option<String> {
    let (server, path) = match remote.split_once("://") {
        Some((_, rest)) => rest.split_once('/')?,
        None => remote.split_once(':')?,
    };
    let alias = server.rsplit('@').next()?.split(':').next()?;
    let settings = Command::new("ssh").args(["-G", "--", alias]).stdin(Stdio::null()).output();
    let settings = String::from_utf8(settings.map(|it| it.stdout).unwrap_or_default()).ok()?;
    let host = settings.lines().find_map(|line| line.strip_prefix("hostname ")).unwrap_or(alias);
    // GitHub serves SSH on port 443 under this name.
    let host = if host == "ssh.github.com" { "github.com" } else { host };
    Some(format!("https://{host}/{}", path.trim_start_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_is_found_from_a_worktree_and_stripped_of_credentials() {
        let dir = synthetic_event::tests::repository();
        for (commands, want) in [
            ("worktree add linked; remote add up f:a/b", Some("https://f/a/b")),
            ("config url.https://me:key@f.example/.insteadOf f:", Some("https://f.example/a/b")),
            ("remote add other /c", None),
            ("remote add upstream /u", Some("/u")),
            ("remote add origin /d", Some("/d")),
        ] {
            synthetic_event::tests::run_git_commands(dir.path(), commands);
            assert_eq!(remote(&dir.path().join("linked")).as_deref(), want, "{commands}");
        }
    }

    #[test]
    fn a_repository_is_named_by_its_origin() {
        let table = [
            ("git@github.com:acme/anvil.git", Some("acme/anvil")),
            ("https://github.com/acme/anvil", Some("acme/anvil")),
            ("ssh://git@host:22/deep/acme/anvil.git/", Some("acme/anvil")),
            ("https://me:key@host/anvil", Some("host/anvil")),
            ("anvil", None),
        ];
        for (url, want) in table {
            assert_eq!(owner_and_name(url).as_deref(), want, "{url}");
        }
    }

    #[test]
    fn clone_url_needs_no_user_credentials() {
        for (remote, want) in [
            ("git@forge.example:acme/anvil.git", "https://forge.example/acme/anvil.git"),
            ("ssh://git@forge.example:22/acme/anvil", "https://forge.example/acme/anvil"),
            ("https://me:key@forge.example:8443/a/b.git", "https://forge.example:8443/a/b.git"),
            ("http://127.0.0.1:3000/a/b", "http://127.0.0.1:3000/a/b"),
            ("/srv/git/a.git", "/srv/git/a.git"),
            ("git@work:a/b.git", ""),
            ("../a:b", "../a:b"),
        ] {
            assert_eq!(clone_url(remote), want, "{remote}");
        }
    }
}
