//! Tools that a job put on PATH beside its workspace.

use std::path::PathBuf;

use steading_cas::Store;
use steading_cas::tree::{self, CaptureOptions, Modes, Patterns, RejectFilter};
use steading_model::Digest;

use super::CachedError;
use super::path::JobPath;
use super::platform::{OF_JOBS, Platform};
use super::secrets::{self, Given};
use crate::exec::workspace::Workspace;
use crate::mask::SecretScanner;
use crate::sandbox::Bind;

/// A folder of the job outside of its workspace, or one file of such a folder.
#[derive(Debug, Clone)]
pub(super) struct Fetched {
    /// As the job's steps call it.
    pub seen: PathBuf,
    /// The folder; that of the file with nothing else in it.
    pub tree: Digest,
    is_file: bool,
}

impl Fetched {
    /// Shows it where the job's other steps see it. `dir`: where its tree stands.
    pub(super) fn bind(&self, dir: PathBuf) -> Bind {
        match self.seen.file_name().filter(|_| self.is_file) {
            Some(name) => Bind::read_only(dir.join(name), &self.seen),
            None => Bind::read_only(dir, &self.seen),
        }
    }
}

/// Takes them in. Their blobs join `given`.
pub(super) fn fetched(
    workspace: &Workspace,
    platform: &Platform,
    store: &Store,
    path: &JobPath,
    refuse: Option<RejectFilter<'_>>,
    (given, search): (&Given, &SecretScanner),
) -> Result<Vec<Fetched>, CachedError> {
    let mut all = Vec::new();
    for seen in &path.elsewhere {
        let outside = workspace.host_path(seen);
        let is_file = outside.is_file();
        let file = seen.parent().zip(seen.file_name()).filter(|_| is_file);
        let folder = file.map_or(seen.as_path(), |(folder, _)| folder);
        // Through no link that leads out of the job's folders. What is not there is not shown.
        let Ok(dir) = workspace.open_dir(folder) else {
            let mut above =
                folder.ancestors().take_while(|above| workspace.open_dir(above).is_err());
            if above.any(|above| workspace.host_path(above).is_symlink()) {
                let seen = seen.display();
                return Err(CachedError::Unfit(format!(
                    "PATH entry `{seen}` goes through a symlink whose target is hidden from cached \
                     steps; put the real directory on PATH"
                )));
            }
            continue;
        };
        let patterns = match file {
            Some((_, name)) => Patterns::parse(&[literal(&name.to_string_lossy())])?,
            None => Patterns::parse(&["**", "!**/__pycache__"])?,
        };
        let name = blake3::hash(outside.as_os_str().as_encoded_bytes()).to_hex();
        let memo = platform.dir().join(OF_JOBS).join(&name[..32]);
        let options = CaptureOptions {
            patterns: &patterns,
            modes: Modes::All,
            hash_cache: Some(&memo),
            refuse,
            bytes_max: None,
        };
        let captured = tree::capture_in(store, &dir, &options)
            .map_err(|error| secrets::of_inputs(error, false))?;
        given.note(&captured, search);
        all.push(Fetched { seen: seen.clone(), tree: captured.summary.root, is_file });
    }
    Ok(all)
}

/// The pattern that chooses this name and no other.
pub(super) fn literal(name: &str) -> String {
    // A pattern is trimmed.
    let is_edged = name != name.trim();
    let escape = |c: char| match c {
        c if "*?[]{}!\\".contains(c) => format!("\\{c}"),
        c if is_edged && c.is_whitespace() => format!("[{c}]"),
        c => c.to_string(),
    };
    name.chars().map(escape).collect()
}
