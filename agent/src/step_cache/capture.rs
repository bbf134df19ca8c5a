//! Builds the manifest of a step's changes, and stores the contents of the changed files.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::fs::FileType;
use steading_cas::fs::name_encoding::to_os_name;
use steading_cas::{HoleSkippingReader, Store, StoreError};
use steading_model::{Digest, DigestFunction};

use super::comparison::{Comparison, unreadable};
use super::history::{SECOND_NS, is_whole_second, now_ns, whole_second};
use super::inspector::Inspector;
use super::job_files::{Stat, changed_meanwhile};
use super::manifest::{Change, Entry, Extent, Manifest, Owner, PACKED_BYTES_MAX, Time};
use super::path_tree::Difference;
use super::trace::{Observed, Usage, UsedPath};
use super::write_order::WriteOrder;
use super::{in_parallel, short};

/// The average number of small files that are packed into one blob. Pack boundaries depend on the
/// files' paths, so similar results have most of their blobs in common.
const PACK_FILES: u32 = 128;

/// A pack is closed early once its files total this many bytes.
const PACK_BYTES_MAX: u64 = 4 << 20;

/// A file whose contents are to be stored.
struct Output<'a> {
    /// The index of the file's entry in [`Manifest::changes`].
    change: usize,
    path: &'a str,
    stat: &'a Stat,
}

/// Returns the manifest of the kept changes, and the blobs that it refers to.
///
/// # Errors
///
/// Fails if an output contains a secret or cannot be represented, or if the store is full.
pub(super) fn capture(
    inspector: &Inspector,
    store: &Store,
    comparison: &Comparison,
    inputs: (&[UsedPath], &[Observed]),
    write_orders: Vec<WriteOrder>,
) -> io::Result<(Manifest, Vec<Digest>)> {
    let kept = Vec::from_iter(comparison.differences.iter().filter(|it| it.is_kept));
    let clock = Clock::new(inspector, &kept, inputs);
    let mut names = comparison.link_sources.clone();
    let (mut changes, mut outputs) = (Vec::with_capacity(kept.len()), Vec::new());
    for difference in &kept {
        let (path, stat) = (&difference.path, difference.after.stat());
        let entry = entry(inspector, difference, &mut names)?;
        if let (Entry::File(_), Some(stat)) = (&entry, stat) {
            inspector.check_size(path, stat)?;
            outputs.push(Output { change: changes.len(), path, stat });
        }
        changes.push(Change {
            path: path.clone(),
            entry,
            mode: stat.map_or(0, |it| it.mode),
            owner: owner(difference, inspector.files.user),
            time: clock.time(difference),
        });
    }

    refuse_secrets(inspector, &changes, &outputs)?;
    let packs = packs(outputs);
    let stored = in_parallel(&packs, |pack| store_pack(inspector, store, pack))?;
    let mut blobs = Vec::new();
    for (pack, (digest, extents)) in packs.iter().zip(stored) {
        for (output, extent) in pack.iter().zip(extents) {
            changes[output.change].entry = Entry::File(Extent { blob: blobs.len(), ..extent });
        }
        blobs.push(digest);
    }
    let manifest = Manifest {
        changes,
        blobs: blobs.iter().map(Digest::to_string).collect(),
        rewritten: kept
            .iter()
            .filter(|it| clock.is_late_rewrite(it))
            .map(|it| it.path.clone())
            .collect(),
        temporary: comparison.temporary.clone(),
        write_orders,
    };
    Ok((manifest, blobs))
}

/// Returns the owner that a hit has to set, if any.
fn owner(difference: &Difference, user: (u32, u32)) -> Option<Owner> {
    let original = difference.before.stat().filter(|_| difference.is_attributes_only);
    let (uid, gid) = difference.after.stat()?.owner;
    let owner = ((uid != user.0).then_some(uid), (gid != user.1).then_some(gid));
    ((uid, gid) != original.map_or(user, |it| it.owner)).then_some(owner)
}

/// Describes the entry at a path after the step. `names` maps the device and inode of each
/// hard-linked file to the first path at which the file was seen.
fn entry(
    inspector: &Inspector,
    Difference { path, after, is_attributes_only, .. }: &Difference,
    names: &mut HashMap<(u64, u64), String>,
) -> io::Result<Entry> {
    let Some(stat) = after.stat() else { return Ok(Entry::Nothing) };

    Ok(match stat.kind() {
        _ if *is_attributes_only => Entry::Same,
        FileType::Directory => Entry::Directory,
        FileType::Symlink => Entry::Symlink(inspector.files.read_link(path)?),
        FileType::Fifo | FileType::Socket => Entry::Special,
        FileType::RegularFile if !stat.has_other_names => Entry::File(Extent::default()),

        FileType::RegularFile => {
            match names.entry((stat.device, stat.inode)).or_insert(path.clone()) {
                first if first == path => Entry::File(Extent::default()),
                first => Entry::HardLink(first.clone()),
            }
        }
        _ => {
            let path = inspector.places.display(path);
            return Err(io::Error::other(format!("the step created the device {path}")));
        }
    })
}

/// Fails if a path, symlink target or output file contains a secret. All outputs are scanned before
/// any is stored, because a compressed copy of a secret-bearing output would pass the scan.
fn refuse_secrets(
    inspector: &Inspector,
    changes: &[Change],
    outputs: &[Output<'_>],
) -> io::Result<()> {
    let scanner = inspector.request.secrets.search();
    if scanner.has_no_secrets() {
        return Ok(());
    }
    let check = |is_found: bool, path: &str| match is_found {
        true => {
            let path = inspector.places.display(path);
            Err(io::Error::other(format!("the step wrote {path}, which contains a secret")))
        }
        false => Ok(()),
    };
    let finds_in = |text: &str| scanner.finds_in(to_os_name(text).as_bytes());
    for Change { path, entry, .. } in changes {
        check(finds_in(path) || matches!(entry, Entry::Symlink(target) if finds_in(target)), path)?;
    }
    let search = |output: &Output<'_>| {
        let file = HoleSkippingReader::new(open(inspector, output)?);
        check(scanner.finds_in_file(file)?, output.path)
    };
    in_parallel(outputs, search).map(drop)
}

/// Groups the outputs into packs, each of which becomes one blob. A large file gets its own pack.
fn packs(outputs: Vec<Output<'_>>) -> Vec<Vec<Output<'_>>> {
    let (mut packs, mut pack, mut bytes) = (Vec::new(), Vec::new(), 0);
    for output in outputs {
        if output.stat.size > PACKED_BYTES_MAX {
            packs.push(vec![output]);
            continue;
        }
        bytes += output.stat.size;
        let is_last = short(&blake3::hash(output.path.as_bytes())).is_multiple_of(PACK_FILES);
        pack.push(output);
        if is_last || bytes >= PACK_BYTES_MAX {
            packs.push(std::mem::take(&mut pack));
            bytes = 0;
        }
    }
    packs.extend((!pack.is_empty()).then_some(pack));
    packs
}

fn store_pack(
    inspector: &Inspector,
    store: &Store,
    pack: &[Output<'_>],
) -> io::Result<(Digest, Vec<Extent>)> {
    let failed = |error: StoreError| super::cannot_store(&error);
    if let [output] = pack
        && output.stat.size > PACKED_BYTES_MAX
    {
        let (mut file, path) = (open(inspector, output)?, Path::new(output.path));
        let digest = store.put_open_file(DigestFunction::Blake3, &mut file, path, &|_| Ok(()));
        let digest = digest.map_err(failed)?;
        let hash = short(&digest.hash.into());
        return Ok((digest, vec![Extent { size: digest.size, hash, ..Extent::default() }]));
    }
    let mut bytes = vec![0; pack.iter().map(|it| it.stat.size as usize).sum()];
    let (mut extents, mut offset) = (Vec::new(), 0);
    for output in pack {
        let size = output.stat.size;
        let contents = &mut bytes[offset as usize..][..size as usize];
        open(inspector, output)?.read_exact(contents)?;
        extents.push(Extent { blob: 0, offset, size, hash: short(&blake3::hash(contents)) });
        offset += size;
    }
    Ok((store.put(DigestFunction::Blake3, &bytes).map_err(failed)?, extents))
}

fn open(inspector: &Inspector, Output { path, stat, .. }: &Output<'_>) -> io::Result<File> {
    let (file, opened) = inspector.files.open(path)?.ok_or_else(|| unreadable(path))?;
    if !opened.has_contents_of(stat) {
        return Err(changed_meanwhile(path));
    }
    Ok(file)
}

/// Expresses the modification times of outputs in a form that is valid in another run.
struct Clock<'a> {
    inspector: &'a Inspector,
    now_ns: i64,
    /// The distinct modification times of the outputs, in ascending order.
    order: Vec<i64>,
    /// Maps a modification time to the path of an input with that time. Files are also listed under
    /// their time rounded down to a whole second.
    inputs: HashMap<i64, &'a str>,
}

impl<'a> Clock<'a> {
    fn new(
        inspector: &'a Inspector,
        outputs: &[&Difference],
        (paths, observed): (&'a [UsedPath], &[Observed]),
    ) -> Self {
        let times = outputs.iter().filter_map(|it| Some(it.after.stat()?.modified));
        let mut inputs = HashMap::new();
        for (used, observed) in paths.iter().zip(observed).filter(|it| it.0.usage >= Usage::Stat) {
            let Some(stat) = observed.state.stat() else { continue };
            inputs.entry(stat.modified).or_insert(used.path.as_str());
            if stat.is_file() {
                inputs.entry(whole_second(stat.modified)).or_insert(used.path.as_str());
            }
        }
        let order = BTreeSet::from_iter(times).into_iter().collect();
        Self { inspector, now_ns: now_ns(), order, inputs }
    }

    /// Whether the changed file belongs in [`Manifest::rewritten`].
    fn is_late_rewrite(&self, difference: &Difference) -> bool {
        let Some((old, new)) = difference.before.stat().zip(difference.after.stat()) else {
            return false;
        };
        let writer = self.inspector.request.history.step_at(old.modified);
        new.is_file()
            && new.size == old.size
            && (old.modified + SECOND_NS..=self.now_ns).contains(&new.modified)
            && writer.is_some_and(|(_, step)| step.runs_processes())
    }

    fn time(&self, difference: &Difference) -> Time {
        let Some(time_ns) = difference.after.stat().map(|it| it.modified) else {
            return Time::Unchanged;
        };
        let was_same = difference.before.stat().is_some_and(|it| it.modified == time_ns);
        let input = self.inputs.get(&time_ns).map(|path| (*path).to_owned());
        match (input, is_whole_second(time_ns)) {
            _ if was_same && difference.is_attributes_only => Time::Unchanged,
            _ if !self.inspector.request.history.contains(time_ns, self.now_ns) => {
                Time::Exact(time_ns)
            }
            (_, false) if was_same => Time::Of(difference.path.clone()),
            (Some(path), false) => Time::Of(path),
            (Some(path), true) => Time::OfRounded(path),
            (None, true) => Time::NowRounded,
            (None, false) => Time::Now(self.order.partition_point(|it| *it < time_ns) as u32),
        }
    }
}
