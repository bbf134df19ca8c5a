//! `--changed`: paths as people and git say them, as the filters of `on:` want them.

use std::path::Path;

use crate::played::git;

/// From the source's root. Each may have several lines, as `git diff --name-only` prints them; one that is only `here` is
/// meant from there, and a folder stands for all that is in it, too.
pub(crate) fn paths(said: &[String], source: &Path, here: &Path) -> Vec<String> {
    let mut all = Vec::new();
    for line in said.iter().flat_map(|it| it.trim_end_matches('\n').split('\n')).map(unquoted) {
        let is_here =
            matches!(line.split('/').next(), Some("." | "..")) || !source.join(&line).exists();
        let from_here = Some(here.join(&line)).filter(|it| is_here && it.exists());
        let path = from_here.unwrap_or_else(|| source.join(&line));
        // Not the last part, which may be a link that has changed.
        let folder = path.parent().and_then(|it| it.canonicalize().ok());
        let whole = folder.zip(path.file_name()).map(|(folder, name)| folder.join(name));
        let path = whole.or_else(|| path.canonicalize().ok()).unwrap_or(path);
        let name = path.strip_prefix(source).map_or(line.as_str().into(), Path::to_string_lossy);
        if !line.is_empty() && path.is_dir() {
            let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
            let folder = if name.is_empty() { String::new() } else { format!("{name}/") };
            let files = git(&path, &list).unwrap_or_default();
            // The last is empty: something in it, also where git knows of nothing.
            all.extend(files.split('\0').map(|file| format!("{folder}{file}")));
        }
        all.push(name.into_owned());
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
