//! Selects the variables of the agent's environment that steps inherit.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

use crate::config::{Config, ContainersSetting, RunAs};
use crate::containers::proxies;

/// `PATH` for steps if the agent has none.
pub(crate) const PATH_DEFAULT: &str =
    "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Prefixes of variables that steps do not inherit. These variables describe the agent, an
/// enclosing CI runner, or the user's repository (Git sets them for hooks), not the machine.
const NOT_INHERITED: [&str; 14] = [
    "STEADING_",
    "GITHUB_",
    "RUNNER_",
    "ACTIONS_",
    "GIT_ALTERNATE_OBJECT_DIRECTORIES",
    "GIT_COMMON_DIR",
    "GIT_DIR",
    "GIT_GRAFT_FILE",
    "GIT_INDEX_FILE",
    "GIT_NAMESPACE",
    "GIT_OBJECT_DIRECTORY",
    "GIT_PREFIX",
    "GIT_SHALLOW_FILE",
    "GIT_WORK_TREE",
];

/// Variables that locate a developer's tools, each with its default directory under the home
/// directory. `GOROOT` is omitted, because each `go` binary finds its own root and fails with
/// another version's root.
const TOOLS: [(&str, &str); 13] = [
    ("ANDROID_HOME", ""),
    ("ANDROID_NDK_HOME", ""),
    ("ANDROID_SDK_ROOT", ""),
    ("ASDF_DATA_DIR", ".asdf"),
    ("DOTNET_ROOT", ""),
    ("JAVA_HOME", ""),
    ("MISE_DATA_DIR", ".local/share/mise"),
    ("NVM_DIR", ".nvm"),
    ("PYENV_ROOT", ".pyenv"),
    ("RBENV_ROOT", ".rbenv"),
    ("RUSTUP_HOME", ".rustup"),
    ("SDKMAN_DIR", ".sdkman"),
    ("VOLTA_HOME", ".volta"),
];

/// Variables that configure proxies and certificate authorities.
const NETWORK_ENV: [&str; 18] = [
    "http_proxy",
    "https_proxy",
    "ftp_proxy",
    "all_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
    "PIP_CERT",
    "NODE_EXTRA_CA_CERTS",
    "GIT_SSL_CAINFO",
    "CARGO_HTTP_CAINFO",
    "CARGO_HTTP_PROXY",
];

/// The stub that replaces `sudo` on a developer's machine.
const SUDO: &str = "#!/bin/sh
echo 'sudo: blocked because this step could modify your machine; install what the step needs yourself, or pass --sudo to allow it' >&2
exit 1
";

/// Defaults for steps with a minimal environment, in line with GitHub's runners.
const BASE_VARIABLES: [(&str, &str); 2] = [("LANG", "C.UTF-8"), ("SHELL", "/bin/sh")];

/// Returns the variables that steps inherit. The result depends on the user that steps run as:
///
/// - `SelfUser`: every variable that does not describe the agent.
/// - `SelfInNewHome`: the variables for tools and network access.
/// - `PerSlotUid`: a minimal set.
pub(crate) fn inherited(config: &Config) -> BTreeMap<String, String> {
    let own = own_variables();
    let mut environment = match config.user {
        RunAs::SelfUser => own
            .filter(|(name, _)| !NOT_INHERITED.iter().any(|prefix| name.starts_with(prefix)))
            // Drop the jobserver of a `make` that started the agent, because jobs cannot use its
            // pipes.
            .filter(|(name, value)| !(name.ends_with("FLAGS") && value.contains("--jobserver-")))
            .collect(),
        RunAs::SelfInNewHome { .. } => minimal_environment(&own.collect()),
        RunAs::PerSlotUid { base } => {
            let mut given =
                given(BASE_VARIABLES.iter().chain(&[("USER", "runner"), ("LOGNAME", "runner")]));
            let path = std::env::var("PATH").unwrap_or_default();
            given.insert("PATH".to_owned(), path_for_job_users(&path, base));
            given.extend(proxies(false));
            // Node.js, which runs JavaScript actions, ignores the system's trust store.
            let name = "NODE_EXTRA_CA_CERTS";
            given.extend(std::env::var(name).map(|file| (name.to_owned(), file)));
            if config.containers == ContainersSetting::HostEngine {
                given.extend(std::env::var("DOCKER_HOST").map(|host| ("DOCKER_HOST".into(), host)));
            }
            given
        }
    };
    environment.entry("PATH".to_owned()).or_insert_with(|| PATH_DEFAULT.to_owned());
    environment
}

/// Returns the directories of the developer's version managers and SDKs.
pub(crate) fn toolchain_dirs() -> Vec<PathBuf> {
    let tools = minimal_environment(&own_variables().collect());
    TOOLS.iter().filter_map(|(name, _)| tools.get(*name)).map(PathBuf::from).collect()
}

fn own_variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Filters the agent's `PATH` down to the directories that job users can read but not modify, such
/// as the machine's toolchains. The standard directories are always included.
fn path_for_job_users(path: &str, first_user: u32) -> String {
    let is_safe = |dir: &Path| {
        // A writable ancestor such as `/tmp` is safe if it is sticky, because users cannot replace
        // each other's entries.
        let is_fixed = |mode: u32| mode & 0o022 == 0 || mode & 0o1000 != 0;
        dir.metadata()
            .is_ok_and(|it| it.mode() & 1 != 0 && is_fixed(it.mode()) && it.uid() < first_user)
    };
    let is_open = |path: &&str| {
        let dir = Path::new(path).canonicalize().unwrap_or_default();
        Path::new(path).is_absolute()
            && dir.is_absolute()
            && dir.ancestors().all(is_safe)
            && dir.metadata().is_ok_and(|it| it.mode() & 0o027 == 0o005)
    };
    let usual: Vec<&str> = PATH_DEFAULT.split(':').collect();
    let mut all: Vec<&str> =
        path.split(':').filter(|path| usual.contains(path) || is_open(path)).collect();
    let missing = usual.iter().filter(|path| !all.contains(path)).copied().collect::<Vec<_>>();
    all.extend(missing);
    all.join(":")
}

/// Installs a `sudo` stub that always fails, if steps run as a developer who has not allowed
/// `sudo`. Returns the directory to prepend to `PATH`. The stub prevents accidents and is easy to
/// bypass.
///
/// # Errors
///
/// The stub cannot be written.
pub(crate) fn install_sudo_stub(config: &Config) -> io::Result<Option<PathBuf>> {
    // Blocking `sudo` is pointless for root.
    if config.user != (RunAs::SelfInNewHome { sudo: false }) || geteuid().is_root() {
        return Ok(None);
    }
    let folder = config.data_dir.join("refused");
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("sudo"), SUDO)?;
    fs::set_permissions(folder.join("sudo"), Permissions::from_mode(0o755))?;
    Ok(Some(folder))
}

fn given<'a>(all: impl Iterator<Item = &'a (&'a str, &'a str)>) -> BTreeMap<String, String> {
    all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// Reduces a developer's environment to the variables for tools and network access.
fn minimal_environment(own: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut environment = given(BASE_VARIABLES.iter().chain(&[("TZ", "UTC")]));
    // Rootless container engines need `XDG_RUNTIME_DIR`.
    let kept =
        ["PATH", "USER", "LOGNAME", "DOCKER_HOST", "XDG_RUNTIME_DIR"].iter().chain(&NETWORK_ENV);
    for name in kept.copied().chain(TOOLS.map(|(name, _)| name)) {
        environment.extend(own.get(name).map(|value| (name.to_owned(), value.clone())));
    }
    let home = own.get("HOME").map(Path::new);
    for (name, place) in TOOLS.iter().filter(|(_, place)| !place.is_empty()) {
        let found = home.map(|home| home.join(place)).filter(|dir| dir.is_dir());
        if let Some(dir) = found {
            let dir = dir.to_string_lossy().into_owned();
            environment.entry((*name).to_owned()).or_insert(dir);
        }
    }
    environment
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_inherit_tool_locations_but_not_personal_settings() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join(".pyenv")).unwrap();
        let at = home.path().to_str().unwrap();
        let own = given(
            [
                ("HOME", at),
                ("PATH", "/usr/bin"),
                ("https_proxy", "http://proxy"),
                ("JAVA_HOME", "/opt/jdk"),
                ("AWS_SECRET_ACCESS_KEY", "x"),
                ("CFLAGS", "-O3"),
                ("GOROOT", "/opt/go"),
                ("LANG", "de_DE.UTF-8"),
                ("TZ", "Asia/Tokyo"),
            ]
            .iter(),
        );
        let pyenv = format!("{at}/.pyenv");
        let wanted = given(
            [
                ("PATH", "/usr/bin"),
                ("https_proxy", "http://proxy"),
                ("JAVA_HOME", "/opt/jdk"),
                ("PYENV_ROOT", &pyenv),
                ("LANG", "C.UTF-8"),
                ("SHELL", "/bin/sh"),
                ("TZ", "UTC"),
            ]
            .iter(),
        );
        assert_eq!(minimal_environment(&own), wanted);
    }
}
