//! What a step's log tells: files that it missed, and secrets.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::Path;

use steading_cas::tree::Directory;

use crate::exec::workspace::Workspace;

/// Most undeclared files that are told: more are one mistake.
const UNDECLARED_MAX: usize = 20;

/// How much of a log is read for them, bytes from its end: the failure is there.
const TAIL_BYTES: u64 = 1 << 20;

/// Longest line that is looked at as a whole, bytes.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// Files that stand in the workspace, that the log names, and that were not among the
/// inputs.
pub(super) fn undeclared(
    log: &Path,
    workspace: &Workspace,
    working_directory: &str,
    inputs: &Directory,
) -> io::Result<Vec<String>> {
    let (dir, place) = (workspace.dir(), &workspace.step_paths().workspace);
    let tail = tail(log)?;
    let text = String::from_utf8_lossy(&tail);
    let mut found = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let separators = |c: char| c.is_whitespace() || "'\"`()[]{}<>,;=|‘’“”".contains(c);
    for token in text.split(separators) {
        // `main.c:3:10:` names main.c.
        for candidate in [token, token.split(':').next().unwrap_or(token)] {
            let candidate = candidate.trim_end_matches(['.', ':', '!', '?']);
            if candidate.is_empty() || !seen.insert(candidate) {
                continue;
            }
            for path in places(candidate, working_directory, place) {
                if inputs.get(&path).is_none() && dir.join(&path).is_file() {
                    found.insert(path);
                }
            }
        }
        if found.len() >= UNDECLARED_MAX {
            break;
        }
    }
    Ok(found.into_iter().take(UNDECLARED_MAX).collect())
}

/// Where in the workspace a name in the log may be.
fn places(name: &str, working_directory: &str, seen: &Path) -> Vec<String> {
    if let Ok(rest) = Path::new(name).strip_prefix(seen) {
        return rest.to_str().and_then(normal).into_iter().collect();
    }
    if name.starts_with('/') {
        return Vec::new();
    }
    let here = normal(&format!("{working_directory}/{name}"));
    let top = normal(name);
    here.into_iter().chain(top).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Without `.`, `..` and doubled slashes; none for what leaves the workspace.
fn normal(path: &str) -> Option<String> {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => (),
            ".." => {
                parts.pop()?;
            }
            part => parts.push(part),
        }
    }
    let first = parts.first()?;
    (*first != ".git").then(|| parts.join("/"))
}

fn tail(log: &Path) -> io::Result<Vec<u8>> {
    use std::io::{Seek as _, SeekFrom};
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Whether the end of the log has one of these, which are in small letters.
pub(super) fn says(log: &Path, words: &[&str]) -> bool {
    let text = tail(log).unwrap_or_default().to_ascii_lowercase();
    let text = String::from_utf8_lossy(&text);
    words.iter().any(|word| text.contains(word))
}

/// Whether the step masked a value: what it masks differs from run to run, and a
/// replayed log would show it.
pub(super) fn masks_values(log: &Path) -> io::Result<bool> {
    has_command(log, "add-mask", &|_| true)
}

/// Whether the step added a problem matcher whose file went with the sandbox: a replayed log would
/// look for it in vain.
pub(super) fn adds_lost_matcher(log: &Path, workspace: &Workspace) -> io::Result<bool> {
    has_command(log, "add-matcher", &|path| {
        let path = Path::new(path.trim());
        let folder = workspace.open_dir(path.parent().unwrap_or(Path::new(".")));
        let name = Path::new(path.file_name().unwrap_or_default());
        folder.and_then(|folder| folder.file(name)).is_err()
    })
}

/// Whether there is a command of this name whose text `is_it`.
fn has_command(log: &Path, name: &str, is_it: &dyn Fn(&str) -> bool) -> io::Result<bool> {
    let mut reader = BufReader::new(File::open(log)?);
    let mut line = Vec::new();
    let (begin, older) = (format!("::{name}"), format!("##[{name}"));
    loop {
        line.clear();
        if (&mut reader).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
            return Ok(false);
        }
        let is_told = |line: &[u8]| {
            let line = String::from_utf8_lossy(line);
            let begins = |line: &str, with: &str| {
                line.get(..with.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(with))
            };
            let told = line.trim_start();
            if begins(told, &begin) {
                return told[begin.len()..].split_once("::").is_some_and(|(_, text)| is_it(text));
            }
            // The older form may stand behind other text.
            let at = line.match_indices("##[").find(|(at, _)| begins(&line[*at..], &older));
            at.and_then(|(at, _)| line[at..].split_once(']')).is_some_and(|(_, text)| is_it(text))
        };
        if line.split(|byte| *byte == b'\r').any(is_told) {
            return Ok(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use steading_cas::tree::{Entry, FileEntry};
    use steading_model::Digest;

    #[test]
    fn files_that_the_log_names_and_the_inputs_lack_are_told() {
        let dir = tempfile::tempdir().unwrap();
        let workspace = Workspace::create(dir.path().join("0"), None).unwrap().with_mounts(true);
        for path in ["src/a.c", "src/a.h", "include/b.h", "README"] {
            let path = workspace.dir().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        let mut inputs = Directory::default();
        let digest = Digest { hash: [0; 32], size: 0 };
        let file = Entry::File(FileEntry::with_mode(digest, 0o644));
        inputs.insert("src/a.c", file).unwrap();
        for (log, working_directory, told) in [
            ("src/a.c:1:10: fatal error: a.h: No such file", "src", vec!["src/a.h"]),
            ("cc: error: ./include/b.h: No such file or directory", "", vec!["include/b.h"]),
            (
                "cannot open '/runner/work/workspace/workspace/include/b.h'.",
                "",
                vec!["include/b.h"],
            ),
            ("../include/b.h missing", "src", vec!["include/b.h"]),
            ("see README", "", vec!["README"]),
            ("/etc/passwd ../../etc/passwd nothing.h", "src", vec![]),
        ] {
            let file = dir.path().join("log");
            fs::write(&file, log).unwrap();
            let found = undeclared(&file, &workspace, working_directory, &inputs).unwrap();
            assert_eq!(found, told, "{log}");
        }
    }

    #[test]
    fn masking_is_seen_where_a_command_may_stand() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (log, masks) in [
            ("a\n  ::add-mask::x\n", true),
            ("::add-mask::x", true),
            ("50%\r::add-mask::x\r100%\n", true),
            ("echo ::add-mask::x\n", false),
            ("login ##[add-mask]x\n", true),
            ("", false),
        ] {
            fs::write(file.path(), log).unwrap();
            assert_eq!(masks_values(file.path()).unwrap(), masks, "{log}");
        }
    }
}
