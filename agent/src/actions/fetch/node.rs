//! Finds the Node.js binary that runs JavaScript actions: the one configured with `--node`, or else
//! one on the host's PATH.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use crate::util::traversable_dirs::closed_to_others;

/// The oldest major version of Node.js that runs current actions.
const MAJOR_VERSION_MIN: u32 = 20;

/// Timeout for `node --version`, in seconds.
const VERSION_TIMEOUT_S: u64 = 20;

/// Finds a usable Node.js binary. `others` is true if jobs run as a different user, who must be
/// able to access the binary. `memo` is a file that caches the version check.
///
/// # Errors
///
/// Returns a message that explains how to fix the problem.
pub async fn find(
    named: Option<&Path>,
    path: &str,
    others: bool,
    memo: &Path,
) -> Result<PathBuf, String> {
    if let Some(named) = named {
        return match major_version(named, memo).await {
            Some(_) => Ok(named.to_owned()),
            None => Err(format!(
                "`{}` (from `--node`) is not a working Node.js binary",
                named.display()
            )),
        };
    }
    let mut passed_over = String::new();
    for folder in std::env::split_paths(path).filter(|folder| folder.is_absolute()) {
        let node = folder.join("node");
        if !node.is_file() {
            continue;
        }
        let why = match major_version(&node, memo).await {
            Some(major_version) if major_version < MAJOR_VERSION_MIN => {
                format!("is version {major_version}")
            }
            Some(_) if others && closed_to_others(&node).is_ok_and(|closed| !closed.is_empty()) => {
                "is not accessible to the users that jobs run as".to_owned()
            }
            Some(_) => return Ok(node),
            None => "failed to run".to_owned(),
        };
        passed_over.push_str(&format!("; `{}` {why}", node.display()));
    }
    Err(format!(
        "JavaScript actions require Node.js {MAJOR_VERSION_MIN} or newer, but PATH has no usable \
         `node`{passed_over}; install Node.js or pass `--node`"
    ))
}

/// Returns the major version of a Node.js binary, using the result cached in `memo` if the binary
/// is unchanged.
pub(super) async fn major_version(node: &Path, memo: &Path) -> Option<u32> {
    let name = file_fingerprint(node);
    let known = std::fs::read_to_string(memo).ok();
    if let (Some(name), Some(known)) = (&name, &known)
        && let Some(major_version) = known.strip_prefix(name.as_str())
    {
        return major_version.trim().parse().ok();
    }
    let major_version = query_version(node).await?;
    if let Some(name) = name {
        // Ignore errors, because a missing cache entry only costs time.
        let made = memo.parent().map_or(Ok(()), std::fs::create_dir_all);
        let _ = made.and_then(|()| std::fs::write(memo, format!("{name}{major_version}\n")));
    }
    Some(major_version)
}

/// Returns a string that changes whenever the binary is replaced. Returns `None` for a script,
/// which may start a different Node.js each time.
fn file_fingerprint(node: &Path) -> Option<String> {
    let mut begin = [0; 4];
    File::open(node).ok()?.read_exact(&mut begin).ok()?;
    let metadata = std::fs::metadata(node).ok().filter(|_| begin == *b"\x7fELF")?;
    let (inode, size, changed, part) =
        (metadata.ino(), metadata.size(), metadata.ctime(), metadata.ctime_nsec());
    Some(format!("{} {inode} {size} {changed}.{part}: ", node.display()))
}

async fn query_version(node: &Path) -> Option<u32> {
    let mut command = Command::new(node);
    command.arg("--version").stdin(Stdio::null()).kill_on_drop(true);
    let wait = Duration::from_secs(VERSION_TIMEOUT_S);
    let output = tokio::time::timeout(wait, command.output()).await.ok()?.ok()?;
    let stdout = String::from_utf8(output.stdout).ok()?;
    stdout.trim().strip_prefix('v')?.split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn the_first_node_that_is_new_enough_is_taken() {
        let dir = tempfile::tempdir().unwrap();
        let memo = dir.path().join("memo");
        let node = |name: &str, says: &str| {
            let folder = dir.path().join(name);
            fs::create_dir(&folder).unwrap();
            let file = folder.join("node");
            fs::write(&file, format!("#!/bin/sh\necho {says}\n")).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
            folder
        };
        let folders = [node("old", "v18.1.0"), node("odd", "hello"), node("new", "v24.19.0")];
        let path = std::env::join_paths(&folders).unwrap().into_string().unwrap();
        assert_eq!(find(None, &path, false, &memo).await.unwrap(), folders[2].join("node"));
        let old = folders[0].to_str().unwrap();
        let why = find(None, old, false, &memo).await.unwrap_err();
        assert!(why.contains("is version 18") && why.contains("--node"), "{why}");
        let why = find(Some(&folders[1].join("node")), &path, false, &memo).await.unwrap_err();
        assert!(why.contains("is not a working Node.js binary"), "{why}");
    }
}
