//! Submodules that are checked out in a source. Their files are part of it; a checkout that asks for them makes
//! repositories of these, and one that does not leaves their folders empty, as a clone has them.
//!
//! The tree of the source's repository lists them in a file, parents first, each `COMMIT LEVEL PATH` and a NUL. Where the
//! run may want them, the one with the number N is a tree like that, `submodule-N`.
//!
//! Attacked. *An older agent* knows neither name, and leaves the files where they are. *A hostile list* leads nowhere but
//! into the job's own workspace, and is bounded. *One that did not come along* is emptied, so that git can fetch it.

use std::path::{Path, PathBuf};

use steading_model::{Digest, DigestFunction};

use super::repository::{Depth, Head, lay_out};
use super::{History, SourceError, State, history};
use crate::dir::Dir;
use crate::name::os;
use crate::store::Store;
use crate::tree::{
    self, Entry, FileEntry, Folder, TreeError, decode_directory, io_error, wire_digest,
};

const FUNCTION: DigestFunction = DigestFunction::Blake3;

const LIST: &str = "submodules";

/// More stay mere files; and what their list may take, bytes.
const SUBMODULES_MAX: usize = 1_000;
const LIST_BYTES_MAX: u64 = 8 << 20;

fn name_of(number: usize) -> String {
    format!("submodule-{number}")
}

/// The repository with its submodules. `files`: what the source holds. `memory`: as for [`history::take`].
pub(super) fn add(
    store: &Store,
    (repository, files): (Digest, &Folder),
    state: &State,
    wanted: &History,
    memory: &Path,
) -> Result<Digest, SourceError> {
    let mut all = Vec::new();
    gather(state, "", 1, &mut all);
    if all.is_empty() {
        return Ok(repository);
    }
    let (mut folder, mut list) = (tree::load(store, &repository)?, String::new());
    let of_each = History { depths: wanted.depths.clone(), ..History::default() };
    for (number, (path, level, state)) in all.into_iter().take(SUBMODULES_MAX).enumerate() {
        list += &format!("{} {level} {path}\0", state.head.as_deref().unwrap_or_default());
        let Some(Entry::Folder(files)) = files.get(&path).filter(|_| wanted.submodules) else {
            continue;
        };
        let root = tree::save(store, files)?.root;
        let name = blake3::hash(path.as_bytes()).to_hex();
        let memory = PathBuf::from(format!("{}-{name:.16}", memory.display()));
        if let Some(own) = history::take(store, (&root, files), state, &of_each, &memory)? {
            folder.insert(&name_of(number), Entry::Folder(tree::load(store, &own)?))?;
        }
    }
    let list = store.put(FUNCTION, list.as_bytes()).map_err(TreeError::Store)?;
    folder.insert(LIST, Entry::File(FileEntry::with_mode(list, 0o644)))?;
    Ok(tree::save(store, &folder)?.root)
}

fn gather<'a>(state: &'a State, above: &str, level: u32, all: &mut Vec<(String, u32, &'a State)>) {
    for (path, inner) in &state.submodules {
        all.push((format!("{above}{path}"), level, inner));
        gather(inner, &format!("{above}{path}/"), level + 1, all);
    }
}

/// Behind [`lay_out`]: makes repositories of the submodules that came along, so many `levels` down, and empties the
/// folders of all others. `git submodule init` and `sync` tell them where they are from. Blocks.
///
/// # Errors
///
/// As [`lay_out`].
pub fn lay_out_submodules(
    store: &Store,
    repository: &Digest,
    dest: &Dir,
    (depth, levels): (Depth, u32),
    owner: Option<(u32, u32)>,
) -> Result<(), TreeError> {
    let malformed = |why: &str| TreeError::Malformed { digest: *repository, why: why.to_owned() };
    let get = |digest: &Digest| store.get(FUNCTION, digest)?.ok_or(TreeError::Missing(*digest));
    let parts = decode_directory(repository, &get(repository)?)?;
    let Some(list) = parts.files.iter().find(|node| node.name == LIST) else { return Ok(()) };
    let list = wire_digest(list.digest.as_ref()).ok().filter(|it| it.size <= LIST_BYTES_MAX);
    let list = get(&list.ok_or_else(|| malformed("its list of submodules is too long"))?)?;
    for (number, line) in
        String::from_utf8_lossy(&list).split_terminator('\0').take(SUBMODULES_MAX).enumerate()
    {
        let [commit, level, path] = Vec::from_iter(line.splitn(3, ' '))[..] else {
            return Err(malformed("its list of submodules is none"));
        };
        // It lay in one that was emptied.
        let Ok(folder) = dest.beneath(Path::new(&*os(path))) else { continue };
        let own = parts.directories.iter().find(|node| node.name == name_of(number));
        match own.filter(|_| level.parse().is_ok_and(|level: u32| level <= levels)) {
            Some(own) => {
                let own = wire_digest(own.digest.as_ref()).map_err(|why| malformed(&why))?;
                let head = Head { commit, git_ref: "", depth, url: "", config: "" };
                lay_out(store, &own, &folder, &head, owner)?;
            }
            None => folder
                .clear()
                .map_err(|source| io_error("empty", folder.path().to_owned(), source))?,
        }
    }
    Ok(())
}
