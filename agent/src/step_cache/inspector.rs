//! Hashes a job's files and directory listings, for both recording and lookup.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use nix::libc::O_PATH;
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, fstatfs};
use parking_lot::Mutex;
use rustix::fs::FileType;
use steading_cas::file_system_fingerprint;

use super::digest_memo::{self, Contents, DigestMemo};
use super::history::is_whole_second;
use super::job_files::{JobFiles, Stat, changed_meanwhile, join};
use super::places::Places;
use super::variables::Variables;
use super::{Request, Uncacheable};

/// Maximum size of an input or output file, in bytes.
const FILE_BYTES_MAX: u64 = 16 << 30;

/// Files are read in pieces of this many bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// One step's view of its job. It is shared by the threads that do the step's blocking work.
#[derive(Debug)]
pub(super) struct Inspector {
    pub(super) request: Request,
    pub(super) files: JobFiles,
    pub(super) places: Places,
    pub(super) variables: Variables,
    pub(super) memo: Arc<DigestMemo>,
    /// The salts for memo keys: first for the job's own cache scope, then for the trusted scope. A
    /// job may be able to forge file timestamps, so it writes memo entries only with its own
    /// scope's salt, where more trusted jobs do not read them.
    memo_salts: Vec<blake3::Hash>,
    /// The fingerprint of each device's file system, or `None` if the file system's timestamps do
    /// not reliably reveal changes.
    file_systems: Mutex<HashMap<u64, Option<u64>>>,
}

impl Inspector {
    pub(super) fn new(request: Request, memo: Arc<DigestMemo>) -> Result<Self, Uncacheable> {
        let files = JobFiles::of(&request.workspace)?;
        let places = Places::of(&request, &files)?;
        let variables = Variables::of(&request, |name| places.is_variable_ignored(name))?;
        let names = Vec::from_iter(variables.per_run.iter().map(|(name, _)| name));
        let salt = |scope: &String| blake3::hash(format!("{scope} {names:?}").as_bytes());
        let memo_salts = request.scopes.all().map(salt).collect();
        let file_systems = Mutex::default();
        Ok(Self { request, files, places, variables, memo, memo_salts, file_systems })
    }

    /// Hashes the regular file at `path`, which must still match `stat`. Returns `None` if the
    /// job's user may not read the file.
    pub(super) fn contents(&self, path: &str, stat: &Stat) -> io::Result<Option<Contents>> {
        let known = self.file_systems.lock().get(&stat.device).copied();
        if let Some(contents) = known.and_then(|it| self.remembered(path, stat, it?)) {
            return Ok(Some(contents));
        }
        let Some((mut file, opened)) = self.files.open(path)? else { return Ok(None) };
        let file_system = known.unwrap_or_else(|| {
            let fingerprint = trusted_file_system(&file, path);
            self.file_systems.lock().insert(stat.device, fingerprint);
            fingerprint
        });
        if let Some(contents) = file_system.and_then(|it| self.remembered(path, stat, it)) {
            return Ok(Some(contents));
        }
        self.check_size(path, &opened)?;
        let contents = self.read(&mut file, stat.size)?;
        if !opened.has_contents_of(stat) || Stat::from(&rustix::fs::fstat(&file)?) != opened {
            return Err(changed_meanwhile(path));
        }
        // Memoize the hash only if any later write is certain to change the file's ctime. A
        // whole-second ctime suggests a coarse clock or an image with fixed timestamps. A nonzero
        // fingerprint identifies a read-only mount or an image, where this check is unnecessary.
        let history = &self.request.history;
        let is_settled =
            opened.changed < history.step_start_ns() && !is_whole_second(opened.changed);
        if let Some(file_system) = file_system.filter(|it| is_settled || *it != 0) {
            let key = memo_key(&self.memo_salts[0], path, &opened, file_system);
            self.memo.insert(key, contents, stat.changed < history.job_start_ns());
        }
        Ok(Some(contents))
    }

    /// Returns a bit mask of the per-run variables whose names occur in a file, or 0 if the file
    /// cannot be read.
    pub(super) fn mentions(&self, path: &str) -> u64 {
        let opened = self.files.open(path).ok().flatten().filter(|it| it.1.size <= FILE_BYTES_MAX);
        opened
            .and_then(|(mut file, stat)| self.read(&mut file, stat.size).ok())
            .map_or(0, |it| it.mentions)
    }

    /// Fails for a file that is too large to hash or store.
    pub(super) fn check_size(&self, path: &str, stat: &Stat) -> io::Result<()> {
        if stat.size <= FILE_BYTES_MAX {
            return Ok(());
        }
        let path = self.places.display(path);
        Err(io::Error::other(format!("{path} is larger than {} GiB", FILE_BYTES_MAX >> 30)))
    }

    /// Hashes the names and types of a directory's entries, which must be sorted by name.
    pub(super) fn listing(&self, dir: &str, entries: &[(String, FileType)]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new();
        for (name, kind) in entries.iter().filter(|it| !self.places.is_ignored(&join(dir, &it.0))) {
            hasher.update(name.as_bytes()).update(&[0]).update(&kind.as_raw_mode().to_le_bytes());
        }
        hasher.finalize().into()
    }

    fn remembered(&self, path: &str, stat: &Stat, file_system: u64) -> Option<Contents> {
        let mut keys = self.memo_salts.iter().map(|salt| memo_key(salt, path, stat, file_system));
        keys.find_map(|key| self.memo.get(&key))
    }

    fn read(&self, file: &mut File, size: u64) -> io::Result<Contents> {
        let (mut hasher, mut mentions) = (blake3::Hasher::new(), 0);
        let mut window = Vec::with_capacity(CHUNK_BYTES.min(size as usize + 1));
        file.rewind()?;
        loop {
            let kept = window.len();
            let length = file.take(CHUNK_BYTES as u64).read_to_end(&mut window)?;
            hasher.update(&window[kept..]);
            mentions |= self.variables.mentions(&window);
            if length < CHUNK_BYTES {
                return Ok(Contents { hash: hasher.finalize().into(), mentions });
            }
            // Keep the end of this chunk, because a variable's name may span two chunks.
            window.drain(..window.len().saturating_sub(self.variables.name_bytes_max()));
        }
    }
}

/// Returns the fingerprint of the file system that holds `file`, or `None` if that file system's
/// timestamps are unreliable.
///
/// Each job gets new overlay mounts, which expose the inodes and timestamps of the same host files.
/// To let jobs share memo entries, a file on an overlay uses the fingerprint of the host's file
/// system at the same path, and memo keys omit the device number.
fn trusted_file_system(file: &File, path: &str) -> Option<u64> {
    let is_overlay =
        |file: &File| fstatfs(file).is_ok_and(|it| it.filesystem_type() == OVERLAYFS_SUPER_MAGIC);
    if !is_overlay(file) {
        return file_system_fingerprint(file);
    }
    let open = |path| File::options().read(true).custom_flags(O_PATH).open(path).ok();
    let on_host = Path::new(path).ancestors().find_map(open)?;
    if is_overlay(&on_host) { Some(0) } else { file_system_fingerprint(&on_host) }
}

fn memo_key(salt: &blake3::Hash, path: &str, stat: &Stat, file_system: u64) -> digest_memo::Key {
    let mut hasher = blake3::Hasher::new_keyed(salt.as_bytes());
    let numbers = [file_system, stat.inode, stat.size, stat.modified as u64, stat.changed as u64];
    hasher.update(numbers.map(u64::to_le_bytes).as_flattened()).update(path.as_bytes());
    *hasher.finalize().as_bytes().first_chunk().expect("a key is shorter than a hash")
}
