//! Relocates Python virtual environments that are restored from a cache.
//!
//! A virtual environment contains the paths of the job that created it. In a job with other paths,
//! the environment would either fail to start or import modules from another job's workspace.
//! Including the paths in the cache version would not work, because jobs with different paths could
//! then not pass files to each other through the cache.
//!
//! A cache archive therefore begins with the directory paths of the job that saved it. The paths
//! are stored in a zstd skippable frame (RFC 8878, 3.1.2), which other clients ignore. The frame
//! holds a JSON list of pairs: the job's own path and a fixed label (see `PathMapping`).

use std::fs;
use std::io::{self, Cursor, Read};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use aho_corasick::{AhoCorasick, MatchKind};

use super::path_mapping::{LabelledPaths, PathMapping};

/// File that marks the root directory of a virtual environment.
pub(crate) const CONFIG_FILE: &str = "pyvenv.cfg";

const MAGIC: [u8; 4] = 0x184D_2A57_u32.to_le_bytes();

/// Maximum size in bytes of the path frame, and of a file that is rewritten.
const BYTES_MAX: u64 = 256 << 10;

/// Returns the skippable zstd frame that records the job's directory paths.
pub(crate) fn frame(places: &PathMapping) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(&places.labelled)?;
    Ok([&MAGIC[..], &(json.len() as u32).to_le_bytes(), &json].concat())
}

/// Reads the directory paths of the job that saved `archive`. Also returns a reader for the whole
/// archive.
pub(crate) fn read_saved_paths(mut archive: impl Read) -> io::Result<(LabelledPaths, impl Read)> {
    let mut head = vec![0; 8];
    archive.read_exact(&mut head)?;
    if head.starts_with(&MAGIC) {
        let length = u32::from_le_bytes([head[4], head[5], head[6], head[7]]);
        archive.by_ref().take(BYTES_MAX.min(length.into())).read_to_end(&mut head)?;
    }
    Ok((serde_json::from_slice(&head[8..]).unwrap_or_default(), Cursor::new(head).chain(archive)))
}

/// Replaces the first path of each pair in `moved` with the second, in the environment's scripts,
/// symlinks and editable-install metadata.
pub(crate) fn relocate(venv: &Path, moved: &[(String, String)]) -> io::Result<()> {
    if moved.iter().all(|(from, to)| from == to) {
        return Ok(());
    }
    let venv = venv.canonicalize()?;
    let old = AhoCorasick::builder()
        .match_kind(MatchKind::LeftmostLongest)
        .build(moved.iter().map(|it| &it.0))
        .map_err(io::Error::other)?;
    let changed = |text: &str| {
        let (mut new, is_of_name) =
            (String::new(), |c: char| c.is_alphanumeric() || "-_.".contains(c));
        old.replace_all_with(text, &mut new, |at, found, new| {
            let is_part = text[..at.start()].ends_with(is_of_name)
                || text[at.end()..].starts_with(is_of_name);
            new.push_str(if is_part { found } else { &moved[at.pattern()].1 });
            true
        });
        Some(new).filter(|new| new != text)
    };
    // Do not follow symlinks that lead out of the environment.
    let is_own = |folder: &Path| folder.canonicalize().is_ok_and(|it| it.starts_with(&venv));
    let within = |folder: PathBuf| {
        let entries = is_own(&folder).then(|| fs::read_dir(folder).ok()).flatten();
        entries.into_iter().flatten().flatten().map(|it| it.path())
    };
    let packages = within(venv.join("lib")).flat_map(|it| within(it.join("site-packages")));
    let packages =
        packages.map(|it| if it.is_dir() && is_own(&it) { it.join("direct_url.json") } else { it });
    for path in
        Vec::from_iter(within(venv.join("bin")).chain(packages).chain([venv.join(CONFIG_FILE)]))
    {
        let Ok(metadata) = path.symlink_metadata() else { continue };
        if metadata.is_symlink() {
            if let Some(new) = fs::read_link(&path)?.to_str().and_then(changed) {
                fs::remove_file(&path).and_then(|()| symlink(new, &path))?;
            }
        } else if metadata.is_file()
            && metadata.len() <= BYTES_MAX
            && let Some(new) = fs::read_to_string(&path).ok().as_deref().and_then(changed)
        {
            // Recreate the file, because it may be a hard link into uv's cache. The new
            // modification time makes Python recompile it.
            fs::remove_file(&path).and_then(|()| fs::write(&path, new))?;
            fs::set_permissions(&path, metadata.permissions())?;
        }
    }
    Ok(())
}
