//! `--changed`: paths as people and git say them, as the filters of `on:` want them.

use std::path::Path;

use crate::played::git;

/// From the source's root. Each may have several lines, as `git diff --name-only` prints them; one that is only `here` is
/// meant from there, and a folder stands for all that is in it.
pub(crate) fn paths(said: &[String], source: &Path, here: &Path) -> Vec<String> {
    let mut all = Vec::new();
    for line in said.iter().flat_map(|it| it.trim_end_matches('\n').split('\n')).map(unquoted) {
        let (there, from_here) = (source.join(&line), here.join(&line));
        let is_dotted = matches!(line.split('/').next(), Some("." | ".."));
        let path =
            if is_dotted || !there.exists() && from_here.exists() { from_here } else { there };
        // Not the last part, which may be a link that has changed.
        let folder = path.parent().and_then(|it| it.canonicalize().ok());
        let whole = folder.zip(path.file_name()).map(|(folder, name)| folder.join(name));
        let path = whole.or_else(|| path.canonicalize().ok()).unwrap_or(path);
        let name = path.strip_prefix(source).map_or(line.as_str().into(), Path::to_string_lossy);
        // To git a link or a submodule is one file.
        let is_folder = path.symlink_metadata().is_ok_and(|it| it.is_dir())
            && (name.is_empty() || !path.join(".git").exists())
            || line.ends_with('/') && !path.exists();
        if line.is_empty() || !is_folder {
            all.push(name.into_owned());
            continue;
        }
        let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
        let folder = if name.is_empty() { String::new() } else { format!("{name}/") };
        // Where git knows of nothing, it is something in it.
        let files = git(&path, &list).unwrap_or_default();
        all.extend(files.trim_end_matches('\0').split('\0').map(|file| format!("{folder}{file}")));
    }
    all
}

/// Git puts a name with other characters than those of ASCII within quotes, and these in octal.
fn unquoted(line: &str) -> String {
    let Some(inner) = line.strip_prefix('"').and_then(|it| it.strip_suffix('"')) else {
        return line.to_owned();
    };
    let (mut bytes, mut rest) = (Vec::new(), inner.as_bytes());
    loop {
        let byte;
        (byte, rest) = match rest {
            [b'\\', a @ b'0'..=b'3', b, c, rest @ ..] => {
                (((a & 7) << 6) | ((b & 7) << 3) | (c & 7), rest)
            }
            [b'\\', b't', rest @ ..] => (b'\t', rest),
            [b'\\', b'n', rest @ ..] => (b'\n', rest),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (*byte, rest),
            [] => return String::from_utf8_lossy(&bytes).into_owned(),
        };
        bytes.push(byte);
    }
}
