//! Keeps masked values out of the local and the shared cache. Files are searched as raw bytes,
//! without decompression. Artifacts are not searched, because the workflow asked to store them.
//!
//! A step's blobs enter the store provisionally. If the job masks a value later, the blobs that
//! contain it are removed, unless they are also used elsewhere, such as in an artifact or the
//! source.
//!
//! A blob that contains a masked value stays until eviction if an earlier run stored it, if `stead`
//! was killed, or if it was uploaded to the coordinators in a result. When this job reuses another
//! job's result, the result is not searched for values that this job had already masked.

use std::cell::Cell;
use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use steading_base::{format_error_chain, io_error};
use steading_cas::fs::name_encoding::{to_os_name, to_tree_name};
use steading_cas::tree::{Capture, DEPTH_MAX, Directory, Patterns, TreeError};
use steading_cas::{BlobsError, Dir, HoleSkippingReader, Kind, Store, StoreError, StoreOptions};
use steading_model::{Digest, DigestFunction};

use super::result::Outcome;
use super::{COMMAND_FILE_BYTES_MAX, CachedError, Request, listed};
use crate::mask::SecretScanner;

/// Makes sure that nothing masked is in what every key holds, and nobody can leave out.
///
/// # Errors
///
/// [`CachedError::Masked`] where something is.
pub(super) fn check(request: &Request, search: &SecretScanner) -> Result<(), CachedError> {
    let path = request.path_prefix.iter().chain(request.env.get("PATH"));
    for (place, mut texts) in [
        ("script", vec![request.script.as_str()]),
        ("shell", request.shell.iter().map(String::as_str).collect()),
        ("working directory", vec![request.working_directory.as_str()]),
        ("PATH", path.map(String::as_str).collect()),
        ("outputs", request.spec.outputs.iter().map(String::as_str).collect()),
    ] {
        texts.retain(|text| search.finds_in(text.as_bytes()));
        if !texts.is_empty() {
            return Err(CachedError::Masked(place.to_owned()));
        }
    }
    Ok(())
}

/// Of a capture of inputs. Where the whole workspace is input, nobody can declare less: what
/// cannot be in a tree is no reason to fail, nor is it ever what others write to meanwhile.
pub(super) fn of_inputs(error: TreeError, whole: bool) -> CachedError {
    match error {
        TreeError::Refused { path } => CachedError::Masked(format!("input `{path}`")),
        TreeError::Store(StoreError::Changing { .. }) => CachedError::Unfit(error.to_string()),
        TreeError::Store(_) | TreeError::Missing(_) => error.into(),
        _ if whole => CachedError::Unfit(format_error_chain(&error)),
        _ => error.into(),
    }
}

/// The blobs of all that a job's cached steps were given and made so far, which may turn out to be secret.
#[derive(Clone, Debug, Default)]
pub(super) struct Given(Arc<Mutex<Blobs>>);

#[derive(Debug, Default)]
struct Blobs {
    digests: HashSet<Digest>,
    /// Of these, what the store lacked before.
    added: HashSet<Digest>,
    results: Vec<Found>,
    /// What was secret when the first of them came.
    search: Option<SecretScanner>,
}

/// A result that was made, or found made.
#[derive(Debug)]
struct Found {
    /// The blob without which it is of no use, and which is no other one's.
    order: Digest,
    /// What its step told, and the files that it made.
    blobs: Vec<Digest>,
}

impl Given {
    pub(super) fn note(&self, captured: &Capture, search: &SecretScanner) {
        self.note_files(&captured.directory, search);
        self.note_added(&captured.added);
    }

    pub(super) fn note_added(&self, added: &[Digest]) {
        let mut blobs = self.0.lock();
        blobs.digests.extend(added);
        blobs.added.extend(added);
    }

    /// A result that others find: what this run made, for an earlier one's cannot be taken back.
    /// `made`: its files. Those among the `inputs` are not its step's.
    pub(super) fn note_result(
        &self,
        store: &Store,
        outcome: &Outcome,
        (inputs, made): (&Directory, &[Digest]),
        search: &SecretScanner,
    ) {
        let Some(order) = outcome.order() else { return };
        if store.provisional_among(DigestFunction::Blake3, &[order]).is_empty() {
            return;
        }
        let given: HashSet<Digest> = listed::files(inputs).into_iter().collect();
        let made = made.iter().copied().filter(|digest| !given.contains(digest));
        let blobs = made.chain(outcome.said()).collect();
        let mut known = self.0.lock();
        known.search.get_or_insert_with(|| search.clone());
        known.results.retain(|result| result.order != order);
        known.results.push(Found { order, blobs });
    }

    pub(super) fn note_blobs(&self, digests: impl IntoIterator<Item = Digest>) {
        self.0.lock().digests.extend(digests);
    }

    pub(super) fn note_files(&self, folder: &Directory, search: &SecretScanner) {
        let mut blobs = self.0.lock();
        blobs.search.get_or_insert_with(|| search.clone());
        blobs.digests.extend(listed::files(folder));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().search.is_none()
    }

    /// Takes back what was put into the store before it was known to be secret, and forgets the
    /// results with it. `patience`: for so long it is looked for; what could not be read until then
    /// goes, too, where this job put it there.
    pub(super) fn take_back(
        &self,
        store: &Store,
        search: &SecretScanner,
        patience: Option<Duration>,
    ) {
        let mut blobs = self.0.lock();
        if blobs.search.as_ref().is_none_or(|known| known.shares_results_with(search)) {
            return;
        }
        let given: Vec<Digest> = blobs.digests.iter().copied().collect();
        let on_trial = store.provisional_among(DigestFunction::Blake3, &given);
        // Somebody may want a part of a result by now; the result goes all the same.
        let of_results = blobs.results.iter().flat_map(|found| &found.blobs).copied();
        let to_read: BTreeSet<(u64, Digest)> =
            on_trial.into_iter().chain(of_results).map(|digest| (digest.size, digest)).collect();
        let until = patience.map(|patience| Instant::now() + patience);
        let read = Cell::new(0);
        let holds = |digest: &Digest| {
            if search.is_known_clean(digest) {
                return false;
            }
            let found = match store.open_blob(DigestFunction::Blake3, digest) {
                Ok(Some(blob)) => search.finds_in_file(InTime {
                    blob: HoleSkippingReader::new(blob),
                    until,
                    read: &read,
                }),
                Ok(None) => return false,
                Err(_) => return true,
            };
            match found {
                Ok(false) => search.remember_clean(digest),
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                    return blobs.added.contains(digest);
                }
                _ => (),
            }
            found.unwrap_or(true)
        };
        let found: HashSet<Digest> =
            to_read.into_iter().map(|(_, digest)| digest).filter(|it| holds(it)).collect();
        let is_lost = |result: &&Found| result.blobs.iter().any(|blob| found.contains(blob));
        let orders = blobs.results.iter().filter(is_lost).map(|result| result.order);
        let found: Vec<Digest> = found.iter().copied().chain(orders).collect();
        store.roll_back(DigestFunction::Blake3, &found);
        blobs.search = Some(search.clone());
    }
}

/// Bytes that are read whatever time it is: a busy machine takes nothing from small results.
const READ_BYTES_MIN: usize = 4 << 20;

/// A blob that is read until then.
struct InTime<'r, R> {
    blob: R,
    until: Option<Instant>,
    /// Of all blobs so far, bytes.
    read: &'r Cell<usize>,
}

impl<R: Read> Read for InTime<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let is_late = self.until.is_some_and(|until| Instant::now() > until);
        if is_late && self.read.get() >= READ_BYTES_MIN {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let length = self.blob.read(bytes)?;
        self.read.set(self.read.get() + length);
        Ok(length)
    }
}

/// Where the outputs below `dir` are put: the agent's own store, or one that goes with the step.
#[derive(Debug)]
pub(super) struct Place {
    pub store: Store,
    /// Something masked is in the outputs, or in what else the step said.
    pub masked: bool,
}

impl Place {
    /// Looks at what a command left: its outputs, its log, and the files for its job. `spare`:
    /// where a store may be made, for outputs that must not be in any other.
    pub(super) fn choose(
        own: &Store,
        spare: &Path,
        search: &SecretScanner,
        (dir, patterns): (&Path, &Patterns),
        (log, said): (&Path, &[PathBuf]),
    ) -> Result<Self, CachedError> {
        let says = |path: &Path, bytes_max| match open_left(path) {
            Some(file) => search
                .finds_in_file(HoleSkippingReader::new(file).take(bytes_max))
                .map_err(io_error("read", path)),
            None => Ok(false),
        };
        let mut masked = says(log, u64::MAX)?;
        for path in said {
            // Of more, nothing is taken.
            masked = masked || says(path, COMMAND_FILE_BYTES_MAX)?;
        }
        let outputs = || {
            let above = (patterns, patterns.above());
            Dir::open(dir).and_then(|dir| holds(search, (&dir, 0), "", above))
        };
        if !masked && !outputs().map_err(io_error("search", dir))? {
            return Ok(Self { store: own.clone(), masked });
        }
        let options = StoreOptions { bytes_max: u64::MAX, durable: false };
        let store = Store::open(spare, options).map_err(BlobsError::Store)?;
        Ok(Self { store, masked: true })
    }
}

/// Opens a file that a command was to write. It may have put anything in its place: a link must not
/// lead elsewhere, and nobody waits for the other end of a pipe.
pub(super) fn open_left(path: &Path) -> Option<File> {
    let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
    let file = File::options().read(true).custom_flags(flags).open(path).ok()?;
    file.metadata().is_ok_and(|about| about.is_file()).then_some(file)
}

/// Whether something masked is in a chosen file, in its name or in where it points to. `above`: the
/// pattern that decides about the folder.
fn holds(
    search: &SecretScanner,
    (dir, depth): (&Dir, usize),
    path: &str,
    (patterns, above): (&Patterns, Option<usize>),
) -> io::Result<bool> {
    for (name, kind) in dir.entries()? {
        let text = to_tree_name(name.as_bytes());
        let inner = if path.is_empty() { text.into_owned() } else { format!("{path}/{text}") };
        let deciding = patterns.deciding_in(above, (&inner, kind != Kind::Directory), &mut []);
        let is_chosen = patterns.is_selected(deciding);
        let named = |error: io::Error| io::Error::new(error.kind(), format!("`{inner}`: {error}"));
        let found = match kind {
            _ if is_chosen && search.finds_in(to_os_name(&inner).as_bytes()) => true,
            // What is deeper goes into no tree, and that is told there.
            Kind::Directory if depth < DEPTH_MAX && patterns.may_select_below(&inner, deciding) => {
                let folder = dir.beneath(Path::new(&name)).map_err(named)?;
                holds(search, (&folder, depth + 1), &inner, (patterns, deciding))?
            }
            Kind::Directory => false,
            _ if !is_chosen => false,
            Kind::File => search.finds_in_file(HoleSkippingReader::new(
                dir.file(Path::new(&name)).map_err(named)?,
            ))?,
            Kind::Symlink => {
                let target = std::fs::read_link(dir.path().join(&name))?;
                search.finds_in(target.as_os_str().as_bytes())
            }
            Kind::Other => false,
        };
        if found {
            return Ok(true);
        }
    }
    Ok(false)
}
