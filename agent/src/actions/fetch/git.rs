//! Fetches one commit of a repository by running `git`. No code from the repository runs, because a
//! fetch transfers neither hooks nor configuration.

use std::fmt;
use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use percent_encoding::percent_decode_str;
use steading_base::blocking;
use steading_workflow::LOCK_FILE;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;

/// Timeout for one Git command, in seconds.
const GIT_TIMEOUT_S: u64 = 300;
/// Timeout in seconds for resolving a ref. It is shorter because the job occupies a slot without
/// producing output in the meantime.
const LS_REMOTE_TIMEOUT_S: u64 = 60;

/// Maximum number of bytes kept from Git's stdout. `ERRORS_BYTES_MAX` is the same for stderr.
const REFERENCES_BYTES_MAX: u64 = 1 << 20;
const ERRORS_BYTES_MAX: u64 = 64 << 10;

/// Git settings that write files exactly as committed, regardless of the user's configuration, and
/// that disable maintenance after a fetch.
const SETTINGS: [&str; 5] = [
    "core.autocrlf=false",
    "core.hooksPath=/dev/null",
    "tar.umask=022",
    "gc.auto=0",
    "maintenance.auto=false",
];

/// Fragments of Git error messages that indicate a permanent failure.
const PERMANENT_ERRORS: [&str; 12] = [
    "unadvertised object",
    "error: 410",
    "error: 451",
    "is not a git command",
    "unable to find remote helper",
    "not our ref",
    "couldn't find remote ref",
    "dubious ownership",
    "dumb http transport",
    "not found",
    "does not exist",
    "does not appear to be a git repository",
];

/// Fragments of Git error messages that indicate missing or rejected credentials.
const AUTH_ERRORS: [&str; 7] = [
    "host key verification failed",
    "authentication failed",
    "could not read username",
    "could not read password",
    "permission denied",
    "access denied",
    "error: 403",
];

/// An error in fetching from a Git repository.
#[derive(Debug, thiserror::Error)]
pub(super) enum GitError {
    /// A permanent failure that a retry would not fix.
    #[error("{0}")]
    Permanent(String),
    /// A permanent failure, such as a missing tag, that fetching from another location
    /// (`--actions`) would not fix either.
    #[error("{0}")]
    Unusable(String),
    #[error("{0}")]
    Transient(String),
}

/// The location of a repository. Credentials are kept separate from the URL, because jobs can read
/// error messages and other users of the host can read command lines.
#[derive(Clone)]
pub(super) struct Remote {
    url: String,
    /// The server as `SCHEME://HOST`, with the user name and password that apply only to that
    /// server.
    credentials: Option<(String, [String; 2])>,
}

/// A Git credential helper that reads the credentials from the environment, which keeps them off
/// the command line. Git calls it when the server requests authentication.
const CREDENTIAL_HELPER: &str = r#"!f() { test "$1" = get && printf 'username=%s\npassword=%s\n' "$STEADING_GIT_USER" "$STEADING_GIT_PASSWORD"; }; f"#;

impl Remote {
    pub(super) fn new(place: &str) -> Self {
        let (url, credentials) = (place.to_owned(), None);
        let scheme = ["https://", "http://"].into_iter().find(|scheme| place.starts_with(scheme));
        let Some(rest) = scheme.map(|scheme| &place[scheme.len()..]) else {
            return Self { url, credentials };
        };
        let (server, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let Some((who, host)) = server.rsplit_once('@') else { return Self { url, credentials } };
        let (user, password) = who.split_once(':').unwrap_or((who, ""));
        let server = format!("{}{host}", scheme.unwrap_or_default());
        let credentials = Some((server.clone(), [unescaped(user), unescaped(password)]));
        Self { url: server + path, credentials }
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// Decodes percent escapes such as `%2F`.
fn unescaped(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Resolves `reference` to a commit on the remote, preferring a tag over a branch.
pub(super) async fn commit_of(place: &Remote, reference: &str) -> Result<String, GitError> {
    let (tag, branch) = (format!("refs/tags/{reference}"), format!("refs/heads/{reference}"));
    let (peeled, releases) = (format!("{tag}^{{}}"), format!("{tag}.*"));
    let asked = ["ls-remote", "--", &place.url, &tag, &peeled, &branch, reference, &releases];
    let bound = Duration::from_secs(LS_REMOTE_TIMEOUT_S);
    let git_output = tokio::time::timeout(bound, git(None, Some(place), &asked)).await;
    let git_output = git_output.map_err(|_| {
        GitError::Transient(format!(
            "git ls-remote: no response after {LS_REMOTE_TIMEOUT_S}s from {place}"
        ))
    })??;
    let find = |name: &str| {
        let lines = git_output.lines().filter_map(|line| line.split_once('\t'));
        lines.into_iter().find(|(_, known)| *known == name).map(|(commit, _)| commit.to_owned())
    };
    let found = [&peeled, &tag, &branch].into_iter().find_map(|name| find(name));
    found.or_else(|| find(reference)).ok_or_else(|| {
        let tags = git_output.lines().filter_map(|line| line.split_once("\trefs/tags/"));
        let longer =
            tags.map(|it| it.1).filter(|it| it.starts_with(reference) && !it.ends_with('}'));
        let is_short = reference.len() >= 7 && reference.bytes().all(|it| it.is_ascii_hexdigit());
        let release = |tag: &&str| Vec::from_iter(tag.split('.').map(|it| it.parse::<u32>().ok()));
        let hint = match longer.max_by_key(release) {
            Some(tag) => format!("; did you mean `{tag}`?"),
            None if is_short => "; to name a commit, use its full SHA".to_owned(),
            None => String::new(),
        };
        GitError::Unusable(format!("no tag or branch `{reference}` found in `{place}`{hint}"))
    })
}

/// Fetches a commit and writes its files to `files`. Both `files` and `scratch` must be empty
/// directories. Returns true if the files also depend on the repository's tags.
pub(super) async fn fetch_files(
    place: &Remote,
    commit: &str,
    scratch: &Path,
    files: &Path,
) -> Result<bool, GitError> {
    fetch(place, commit, scratch).await?;
    git(Some(scratch), None, &["read-tree", commit]).await?;
    let is_exported =
        text_if_any(commit, scratch, ".gitattributes").await?.contains("export-subst");
    if is_exported {
        fetch_safe_tags(place, commit, scratch).await?;
        return export(commit, scratch, files).await.map(|()| true);
    }
    let files = format!("--work-tree={}", files.display());
    git(Some(scratch), None, &[&files, "checkout-index", "--all", "--force"]).await?;
    Ok(false)
}

/// Fetches the full history and all tags, and then drops tags with unsafe names. Otherwise anyone
/// who can push a tag could inject code into a pinned action through `export-subst`.
async fn fetch_safe_tags(place: &Remote, commit: &str, scratch: &Path) -> Result<(), GitError> {
    let all = ["fetch", "--quiet", "--tags", "--depth=2147483647", "--", &place.url, commit];
    git(Some(scratch), Some(place), &all).await?;
    // An annotated tag also stores a name inside the tag object, so check both names.
    let list = ["for-each-ref", "--format=%(objectname) %(refname) %(tag)", "refs/tags"];
    let plain = safe_tags(&git(Some(scratch), None, &list).await?);
    let scratch = scratch.to_owned();
    let written = blocking(move || {
        fs::remove_dir_all(scratch.join("refs/tags"))?;
        fs::write(scratch.join("packed-refs"), plain)
    });
    let written = written.await.map_err(std::io::Error::other).flatten();
    written.map_err(|error| {
        GitError::Transient(format!("cannot filter the repository's tags: {error}"))
    })
}

/// Returns, in `packed-refs` format, the tags whose names are safe to substitute into source code
/// and have no special meaning to Git.
fn safe_tags(tags: &str) -> String {
    let is_plain = |name: &str| {
        name.bytes().all(|it| it.is_ascii_alphanumeric() || b"._/+-@".contains(&it))
            && !name.contains("..")
            && !name.eq_ignore_ascii_case("refs/tags/HEAD")
    };
    // Skip a last line that was truncated.
    let lines = tags.split_inclusive('\n').filter_map(|line| {
        let (object, names) = line.strip_suffix('\n')?.split_once(' ')?;
        let (name, within) = names.split_once(' ')?;
        (is_plain(name) && is_plain(within)).then(|| format!("{object} {name}\n"))
    });
    lines.collect()
}

/// Writes the files with `git archive`, so that they match the archive that GitHub's runner
/// downloads. For example, `psf/black` reads its version from a file in which `git archive`
/// substitutes the output of `git describe`.
async fn export(commit: &str, scratch: &Path, files: &Path) -> Result<(), GitError> {
    let (archive, files) = (scratch.join("files.tar"), files.to_owned());
    let output = format!("--output={}", archive.display());
    git(Some(scratch), None, &["archive", "--format=tar", &output, commit]).await?;
    let unpacked = blocking(move || tar::Archive::new(File::open(archive)?).unpack(files)).await;
    let unpacked = unpacked.map_err(std::io::Error::other).flatten();
    unpacked.map_err(|error| {
        GitError::Transient(format!("cannot extract the repository's archive: {error}"))
    })
}

/// Fetches a commit and returns the contents of one of its files. `scratch` must be an empty
/// directory. A missing lock file is returned as an empty string.
pub(super) async fn text_of(
    place: &Remote,
    commit: &str,
    scratch: &Path,
    file: &str,
) -> Result<String, GitError> {
    fetch(place, commit, scratch).await?;
    if file == LOCK_FILE {
        text_if_any(commit, scratch, file).await
    } else {
        text(commit, scratch, file).await
    }
}

async fn text_if_any(commit: &str, scratch: &Path, file: &str) -> Result<String, GitError> {
    let listed = git(Some(scratch), None, &["ls-tree", commit, "--", file]).await?;
    if listed.contains(" blob ") { text(commit, scratch, file).await } else { Ok(String::new()) }
}

async fn text(commit: &str, scratch: &Path, file: &str) -> Result<String, GitError> {
    git(Some(scratch), None, &["cat-file", "blob", &format!("{commit}:{file}")]).await
}

/// Initializes `scratch` as a bare repository and fetches only `commit` into it.
async fn fetch(place: &Remote, commit: &str, scratch: &Path) -> Result<(), GitError> {
    git(Some(scratch), None, &["init", "--quiet", "--bare", "--template="]).await?;
    let fetch = ["fetch", "--quiet", "--no-tags", "--depth=1", "--", &place.url, commit];
    git(Some(scratch), Some(place), &fetch).await.map(drop)
}

async fn git(
    dir: Option<&Path>,
    remote: Option<&Remote>,
    arguments: &[&str],
) -> Result<String, GitError> {
    let mut command = Command::new("git");
    command.args(SETTINGS.into_iter().flat_map(|it| ["-c", it]));
    if let Some(dir) = dir {
        command.arg("--git-dir").arg(dir);
    }
    command
        .args(arguments)
        .env("GIT_TERMINAL_PROMPT", "0")
        .env("GIT_ASKPASS", "true")
        .env("GIT_LFS_SKIP_SMUDGE", "1")
        .env("GIT_DEFAULT_REF_FORMAT", "files")
        .env("LC_ALL", "C")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    // `git archive` may run gpg to check a signature, regardless of `gpg.program` (Git 2.39). Keep
    // it away from the user's keys and settings.
    command.envs(remote.is_none().then_some(("GNUPGHOME", "/dev/null")));
    if let Some((server, [user, password])) = remote.and_then(|one| one.credentials.as_ref()) {
        let count = std::env::var("GIT_CONFIG_COUNT").ok().and_then(|count| count.parse().ok());
        let at = count.unwrap_or(0_usize);
        command.env("GIT_CONFIG_COUNT", (at + 2).to_string());
        // The empty value resets the list of helpers, so that the user's own helpers neither supply
        // nor store these credentials.
        for (at, helper) in [(at, ""), (at + 1, CREDENTIAL_HELPER)] {
            command.env(format!("GIT_CONFIG_KEY_{at}"), format!("credential.{server}.helper"));
            command.env(format!("GIT_CONFIG_VALUE_{at}"), helper);
        }
        command.env("STEADING_GIT_USER", user).env("STEADING_GIT_PASSWORD", password);
    }
    for inherited in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_OBJECT_DIRECTORY"] {
        command.env_remove(inherited);
    }
    let what =
        || format!("git {}", arguments.iter().find(|word| !word.starts_with('-')).unwrap_or(&""));
    let run = async {
        let mut child = command.spawn()?;
        let mut group = ProcessGroupGuard(child.id());
        let (out, errors) = (child.stdout.take(), child.stderr.take());
        let (out, errors) = tokio::join!(
            read_prefix(out, REFERENCES_BYTES_MAX),
            read_prefix(errors, ERRORS_BYTES_MAX)
        );
        let status = child.wait().await?;
        // Git has exited and its process group ID may be reused, so do not kill the group.
        group.0 = None;
        Ok((status, out?, errors?))
    };
    let (status, out, errors) = tokio::time::timeout(Duration::from_secs(GIT_TIMEOUT_S), run)
        .await
        .map_err(|_| GitError::Transient(format!("{}: timed out after {GIT_TIMEOUT_S}s", what())))?
        .map_err(|error: std::io::Error| match error.kind() {
            std::io::ErrorKind::NotFound => GitError::Unusable(
                "`git` is required to fetch actions but is not installed".to_owned(),
            ),
            _ => GitError::Transient(format!("{}: {error}", what())),
        })?;
    if status.success() {
        return Ok(out);
    }
    let lines = Vec::from_iter(errors.lines().filter(|line| !line.trim().is_empty()).take(3));
    let message = format!("{}: {}", what(), cause_first(&lines));
    Err(match is_permanent_or_auth_error(&lines.join("; ")) {
        true => GitError::Permanent(message),
        false => GitError::Transient(message),
    })
}

/// Formats Git's error with the cause first and without generic advice, because a job attempt's
/// message may be truncated.
fn cause_first(lines: &[&str]) -> String {
    let is_advice = |line: &&str| line.starts_with("fatal: Could not read from remote repository");
    let causes = lines.iter().position(is_advice).filter(|at| *at > 0).unwrap_or(lines.len());
    let told = lines[..causes].iter().map(|line| {
        let line = line.trim_start_matches("fatal: ");
        match line.strip_prefix("unable to access '").and_then(|it| it.split_once("': ")) {
            Some((url, why)) => format!("{why}, at {url}"),
            None => line.to_owned(),
        }
    });
    Vec::from_iter(told).join("; ")
}

/// Whether Git's error output indicates a failure that would recur with any credentials.
pub(crate) fn is_permanent_error(git_output: &str) -> bool {
    contains_any(git_output, &PERMANENT_ERRORS)
}

/// Whether Git's error output indicates a failure that would recur with the same credentials.
pub(crate) fn is_permanent_or_auth_error(git_output: &str) -> bool {
    is_permanent_error(git_output) || contains_any(git_output, &AUTH_ERRORS)
}

fn contains_any(git_output: &str, any: &[&str]) -> bool {
    let lower = git_output.to_ascii_lowercase();
    any.iter().any(|words| lower.contains(words))
}

/// Kills Git's process group when dropped.
struct ProcessGroupGuard(Option<u32>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The processes may already have exited.
            let _ = killpg(Pid::from_raw(group.cast_signed()), Signal::SIGKILL);
        }
    }
}

/// Reads a stream to its end and returns the first `bytes_max` bytes.
async fn read_prefix(
    stream: Option<impl AsyncRead + Unpin>,
    bytes_max: u64,
) -> std::io::Result<String> {
    let Some(stream) = stream else { return Ok(String::new()) };
    let (mut bytes, mut stream) = (Vec::new(), stream.take(bytes_max));
    stream.read_to_end(&mut bytes).await?;
    tokio::io::copy(&mut stream.into_inner(), &mut tokio::io::sink()).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unresponsive_server_times_out_and_is_named_in_the_error() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("git://{}/a/b", silent.local_addr().unwrap());
        let asked = commit_of(&Remote { url: url.clone(), credentials: None }, "v1").await;
        let Err(GitError::Transient(why)) = asked else { panic!("it has not waited") };
        assert_eq!(why, format!("git ls-remote: no response after 60s from {url}"));
    }

    #[test]
    fn error_starts_with_the_cause_and_omits_generic_advice() {
        let (advice, more) = ("fatal: Could not read from remote repository.", "Please make sure");
        for (git_output, want) in [
            (&["fatal: unable to access 'https://f/a/': no host"][..], "no host, at https://f/a/"),
            (&["remote: gone", "fatal: not found", advice], "remote: gone; not found"),
            (&["fatal: '/a' is none", advice, more], "'/a' is none"),
            (&[advice], "Could not read from remote repository."),
        ] {
            assert_eq!(cause_first(git_output), want);
        }
    }

    #[test]
    fn credentials_are_split_off_the_displayed_url() {
        for (place, shown, told) in [
            (
                "https://me:to%2Fken@forge.example:8443/a/b",
                "https://forge.example:8443/a/b",
                "https://forge.example:8443 me to/ken",
            ),
            (
                "https://token@forge.example/a/b@c",
                "https://forge.example/a/b@c",
                "https://forge.example token ",
            ),
            (
                "https://me:100%+1@forge.example/a",
                "https://forge.example/a",
                "https://forge.example me 100%+1",
            ),
            ("https://forge.example/a/b", "https://forge.example/a/b", ""),
            ("git@forge.example:a/b", "git@forge.example:a/b", ""),
            ("/srv/a@b/c", "/srv/a@b/c", ""),
        ] {
            let remote = Remote::new(place);
            assert_eq!(remote.to_string(), shown);
            let credentials = remote.credentials;
            let found = credentials.map(|(server, pair)| format!("{server} {}", pair.join(" ")));
            assert_eq!(found.unwrap_or_default(), told, "{place}");
        }
    }

    #[test]
    fn tag_is_kept_only_if_both_names_are_complete_and_safe() {
        let tags = "1 refs/tags/v1 \n2 refs/tags/v2 v2.0\n3 refs/tags/v3 v 3\n4 refs/tags/v4 ../v4\n\
                    5 refs/tags/v,5 \n6 refs/tags/head \n7 refs/tags/v7 v7";
        assert_eq!(safe_tags(tags), "1 refs/tags/v1\n2 refs/tags/v2\n");
    }

    #[tokio::test]
    async fn git_finds_the_password_for_its_server() {
        let ask = async |place: &str, server: &str| {
            let place = Remote::new(place);
            let script = format!(
                "!f() {{ printf 'protocol=https\\nhost={server}\\n\\n' | git credential fill; }}; f"
            );
            let alias = format!("alias.ask={script}");
            git(None, Some(&place), &["-c", &alias, "ask"]).await.unwrap_or_default()
        };
        let place = "https://me:key@forge.example/a/b";
        assert!(ask(place, "forge.example").await.contains("username=me\npassword=key\n"));
        assert!(!ask(place, "other.example").await.contains("key"));
    }
}
