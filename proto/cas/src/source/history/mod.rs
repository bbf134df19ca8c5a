//! Captures the parts of the user's repository from which a checkout builds a `.git` directory:
//! objects, refs, and an index that matches the source snapshot.
//!
//! Packs are incremental. Each commit is packed once and a later commit adds only its new objects,
//! so a large repository is not uploaded again for every commit.

mod uncommitted_changes;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt::Write as _;
use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use steading_model::Digest;
use tempfile::TempDir;

use super::checkout::{Depth, INDEX, INNER_SUFFIX, OBJECTS, TRUNCATED_SUFFIX, is_ref};
use super::git_command::Git;
use super::pack_cache::{Pack, PackCache};
use super::unpushed_changes::{LOCAL_WORK_FILE, LocalWork};
use super::{GitDirs, GitState, SourceError};
use crate::client::blobs::pin_local_tree;
use crate::fs::name_encoding::to_os_name;
use crate::hash::FUNCTION;
use crate::store::Store;
use crate::tree::{self, Directory, Entry, FileEntry};
use uncommitted_changes::Index;

/// Maximum number of incremental packs before everything is repacked. Git searches every pack for
/// each object.
const PACKS_MAX: usize = 12;

/// Maximum number of ref tips that are recorded for a pack, so that later packs can omit their
/// objects. Exceeding the limit only makes later packs larger.
const TIPS_MAX: usize = 1_000;

/// Maximum number of unpushed commits that a shallow checkout includes beyond its depth.
const UNPUSHED_MAX: usize = 1_000;

/// Selects the Git history to include with a source snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Every depth that a checkout may request. If the list is empty, no history is included.
    pub depths: Vec<Depth>,
    /// The commit to present as checked out, if it differs from the repository's `HEAD`.
    pub commit: Option<String>,
    /// The run's ref, if it differs from the checked-out branch.
    pub git_ref: Option<String>,
    /// The local name of the remote that jobs see as `origin`. The default is `origin`.
    pub remote: Option<String>,
    /// Whether to include the repositories of submodules, because a checkout may request them.
    pub submodules: bool,
    /// Whether the repository was just fetched from the forge, and therefore has no local work.
    pub is_from_forge: bool,
}

impl History {
    fn wants_all(&self) -> bool {
        self.depths.iter().any(|depth| depth.commits == 0)
    }

    fn tag(&self) -> Option<&str> {
        self.git_ref.as_deref().filter(|name| name.starts_with("refs/tags/") && is_ref(name))
    }

    fn remote(&self) -> String {
        format!("refs/remotes/{}", self.remote.as_deref().unwrap_or("origin"))
    }

    /// Returns the `git for-each-ref` patterns for the refs that these checkouts need.
    pub(super) fn refs(&self) -> Vec<String> {
        if self.wants_all() {
            return vec!["refs/heads".to_owned(), self.remote(), "refs/tags".to_owned()];
        }
        if self.depths.is_empty() {
            return Vec::new();
        }
        let has_tags = self.depths.iter().any(|depth| depth.tags);
        let tags = if has_tags { Some("refs/tags") } else { self.tag() };
        tags.map(str::to_owned).into_iter().chain([self.remote()]).collect()
    }
}

/// Captures the repository of the source snapshot `root`, whose content is `files`. Returns `None`
/// if the source is only a subdirectory of a repository, or if the repository has no commit.
pub(super) fn capture(
    store: &Store,
    (root, files): (&Digest, &Directory),
    state: &GitState,
    wanted: &History,
    memory: &Path,
) -> Result<Option<Digest>, SourceError> {
    let commit = wanted.commit.as_ref().or(state.head.as_ref());
    let (Some(top), Some(commit)) = (state.top.as_deref(), commit) else { return Ok(None) };
    let common = GitDirs::of(top).common;
    let cut = std::fs::read_to_string(common.join("shallow")).unwrap_or_default();
    let key = {
        let mut key = blake3::Hasher::new();
        let mut field = |bytes: &[u8]| {
            key.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
        };
        field(root.to_string().as_bytes());
        field(commit.as_bytes());
        field(format!("{:?} {:?}", wanted.depths, wanted.tag()).as_bytes());
        field(wanted.remote().as_bytes());
        field(&[wanted.is_from_forge.into(), state.dirty.into()]);
        field(&state.refs);
        field(cut.as_bytes());
        state.submodules.values().flat_map(|it| &it.head).for_each(|head| field(head.as_bytes()));
        key.finalize().to_hex().to_string()
    };
    let mut known = PackCache::load(memory);
    if let Some(found) = known.repository(&key)
        && pin_local_tree(store, &found).is_some()
    {
        return Ok(Some(found));
    }
    let scratch = TempDir::new().map_err(|source| SourceError::Scratch { source })?;
    let git = Git::at(top, top)?;
    let (objects, cut) = (&common.join(OBJECTS), &cut);
    let taking =
        HistoryCapture { store, git, objects, cut, scratch: scratch.path(), state, wanted, commit };
    let repository = taking.capture(files, &mut known)?;
    known.remember(key, repository);
    known.save(memory);
    Ok(Some(repository))
}

/// Stores `bytes` as a blob and returns a file entry that refers to the blob.
pub(super) fn file(store: &Store, bytes: &[u8]) -> Result<Entry, tree::TreeError> {
    Ok(Entry::File(FileEntry::with_mode(store.put(FUNCTION, bytes)?, 0o644)))
}

struct HistoryCapture<'a> {
    store: &'a Store,
    git: Git<'a>,
    /// The object directory of the user's repository.
    objects: &'a Path,
    /// The content of the user's `shallow` file, with one boundary commit per line. Empty for a
    /// full clone.
    cut: &'a str,
    scratch: &'a Path,
    state: &'a GitState,
    wanted: &'a History,
    commit: &'a str,
}

/// The refs and the shallow boundary for one checkout depth.
struct Boundary {
    refs: BTreeMap<String, String>,
    /// The boundary commits, whose parents are not included.
    shallow: BTreeSet<String>,
    /// Whether the user's clone is too shallow to provide the requested depth.
    is_truncated: bool,
    /// Commits whose parents are included. Empty for the full history.
    inner: BTreeSet<String>,
}

impl Boundary {
    /// Extends the shallow history to include the `unpushed` commits and their parents, because Git
    /// can deepen a history only from commits that the remote has. `cut` holds the shallow commits
    /// of the user's clone, whose parents are unavailable.
    fn include(&mut self, unpushed: &[String], cut: &BTreeSet<String>) {
        for line in unpushed {
            self.shallow.extend(line.split(' ').map(str::to_owned));
            let commit = line.split(' ').next().filter(|commit| !cut.contains(*commit));
            self.inner.extend(commit.map(str::to_owned));
        }
        self.shallow.retain(|commit| !self.inner.contains(commit));
    }
}

impl HistoryCapture<'_> {
    fn capture(&self, files: &Directory, known: &mut PackCache) -> Result<Digest, SourceError> {
        let exists = format!("{}^{{commit}}", self.commit);
        if self.git.run("rev-parse", &["--verify", "--quiet", &exists]).is_err() {
            return Err(self
                .git
                .failed("rev-parse", format!("commit `{}` not found", self.commit)));
        }
        let cut = self.cut.lines().map(str::to_owned).collect();
        let refs = self.refs()?;
        let mut folder = Directory::default();
        let (mut roots, mut shallow) = (BTreeSet::from([self.commit.to_owned()]), BTreeSet::new());
        let (tracked, mut inner) = (self.tracked(), BTreeSet::new());
        let mut unpushed = self.unpushed(&tracked)?;
        let is_unpushed = !unpushed.is_empty();
        let commits = BTreeSet::from_iter(unpushed.iter().filter_map(|it| it.split(' ').next()));
        let parents = unpushed.iter().flat_map(|line| line.split(' ').skip(1));
        let fork_points = parents.filter(|it| !commits.contains(it)).map(str::to_owned).collect();
        if unpushed.len() > UNPUSHED_MAX {
            unpushed.clear();
        }
        for depth in &self.wanted.depths {
            let mut end = self.boundary(*depth, &refs, &cut)?;
            let name = depth.name();
            if depth.commits > 0 {
                end.include(&unpushed, &cut);
                let text = String::from_iter(end.inner.iter().map(|commit| format!("{commit}\n")));
                folder
                    .insert(&format!("{name}{INNER_SUFFIX}"), file(self.store, text.as_bytes())?)?;
            }
            inner.append(&mut end.inner);
            roots.extend(end.refs.values().cloned());
            shallow.extend(end.shallow.iter().cloned());
            folder.insert(&name, Entry::Directory(Directory::default()))?;
            if end.is_truncated {
                folder.insert(&format!("{name}{TRUNCATED_SUFFIX}"), file(self.store, b"")?)?;
            }
            if !end.refs.is_empty() {
                let mut text = "# pack-refs with: sorted \n".to_owned();
                for (name, object) in &end.refs {
                    let _ = writeln!(text, "{object} {name}");
                }
                folder
                    .insert(&format!("{name}/packed-refs"), file(self.store, text.as_bytes())?)?;
            }
            if !end.shallow.is_empty() {
                let text: String = end.shallow.iter().map(|commit| format!("{commit}\n")).collect();
                folder.insert(&format!("{name}/shallow"), file(self.store, text.as_bytes())?)?;
            }
        }
        // All fetch depths share the same packs. A commit is therefore shallow in the packs only if
        // no depth needs its parents.
        shallow.retain(|commit| !inner.contains(commit));
        if self.wanted.wants_all() {
            shallow = cut;
        }
        folder.insert(&format!("{OBJECTS}/info"), Entry::Directory(Directory::default()))?;
        let mut packs = self.history_packs(&roots, &shallow, known)?;
        let Index { bytes: index, changes, filtered } = self.index(files)?;
        packs.extend(changes);
        for pack in &packs {
            for (kind, digest) in [("pack", pack.objects), ("idx", pack.index)] {
                let file = Entry::File(FileEntry::with_mode(digest, 0o644));
                folder.insert(&format!("{OBJECTS}/pack/pack-{}.{kind}", pack.name), file)?;
            }
        }
        folder.insert(INDEX, file(self.store, &index)?)?;
        let is_dirty = self.state.dirty || self.state.head.as_deref() != Some(self.commit);
        let local = LocalWork { is_dirty, is_unpushed, fork_points, filtered, tracked };
        let local = (!self.wanted.is_from_forge).then_some(local);
        folder.insert(
            LOCAL_WORK_FILE,
            file(self.store, LocalWork::encode(local.as_ref()).as_bytes())?,
        )?;
        Ok(tree::save(self.store, &folder)?.root)
    }

    /// Returns the remote's branches and their commits, as of the clone's last fetch.
    fn tracked(&self) -> BTreeMap<String, String> {
        let (text, prefix) =
            (String::from_utf8_lossy(&self.state.refs), self.wanted.remote() + "/");
        let rows = text.lines().filter_map(|line| {
            let (commit, name) = line.split_once(' ')?;
            Some((name.strip_prefix(&prefix)?.to_owned(), commit.to_owned()))
        });
        rows.filter(|(name, _)| name != "HEAD").collect()
    }

    /// Lists the unpushed commits: those reachable from the run's commit but from no remote branch.
    /// Each entry is a line of `git rev-list --parents`.
    ///
    /// The list has at most [`UNPUSHED_MAX`] + 1 entries, and is empty if the clone tracks no
    /// remote branch.
    fn unpushed(&self, tracked: &BTreeMap<String, String>) -> Result<Vec<String>, SourceError> {
        let is_pushed = self.wanted.is_from_forge || tracked.values().any(|it| it == self.commit);
        if is_pushed || tracked.is_empty() {
            return Ok(Vec::new());
        }
        let pushed = Vec::from_iter(tracked.values().map(|commit| format!("^{commit}")));
        let input = self.input(pushed.iter().map(String::as_str).chain([self.commit]))?;
        let most = format!("--max-count={}", UNPUSHED_MAX + 1);
        let listed = self.git.run_with("rev-list", &[&most, "--parents", "--stdin"], input)?;
        Ok(String::from_utf8_lossy(&listed).lines().map(str::to_owned).collect())
    }

    /// Returns the refs that a clone of the user's repository would have. A remote-tracking branch
    /// takes precedence over a local branch with the same name.
    fn refs(&self) -> Result<BTreeMap<String, String>, SourceError> {
        let text = String::from_utf8_lossy(&self.state.refs);
        let rows = || text.lines().filter_map(|line| line.split_once(' '));
        let mut refs = BTreeMap::new();
        for (object, name) in rows() {
            if let Some(branch) = name.strip_prefix("refs/heads/") {
                refs.insert(format!("refs/remotes/origin/{branch}"), object.to_owned());
            }
        }
        let remote = self.wanted.remote();
        for (object, name) in rows().filter(|it| !it.1.starts_with("refs/heads/")) {
            let name = match name.strip_prefix(&remote) {
                Some("/HEAD") => continue,
                Some(branch) => format!("refs/remotes/origin{branch}"),
                None => name.to_owned(),
            };
            refs.insert(name, object.to_owned());
        }
        // The run's tag must point to the run's commit, even if the local tag has been moved or
        // deleted.
        if let Some(tag) = self.wanted.tag() {
            let commit =
                self.git.run("rev-parse", &["--verify", "-q", &format!("{tag}^{{commit}}")]);
            if commit.is_ok_and(|commit| commit.trim_ascii() != self.commit.as_bytes())
                || !refs.contains_key(tag)
            {
                refs.insert(tag.to_owned(), self.commit.to_owned());
            }
        }
        Ok(refs)
    }

    fn boundary(
        &self,
        depth: Depth,
        refs: &BTreeMap<String, String>,
        cut: &BTreeSet<String>,
    ) -> Result<Boundary, SourceError> {
        if depth.commits == 0 {
            // The clone's `shallow` file may list only commits that these refs do not reach, so
            // check whether their history is really truncated.
            let is_cut = !cut.is_empty() && {
                let tips = self.input(refs.values().map(String::as_str).chain([self.commit]))?;
                let first = self.git.run_with("rev-list", &["--stdin", "--max-parents=0"], tips)?;
                self.have_parents(String::from_utf8_lossy(&first).lines())?
            };
            return Ok(Boundary {
                refs: refs.clone(),
                shallow: cut.clone(),
                is_truncated: is_cut,
                inner: BTreeSet::new(),
            });
        }
        let mut refs = refs.clone();
        refs.retain(|name, _| {
            name.starts_with("refs/tags/")
                && (depth.tags || Some(name.as_str()) == self.wanted.tag())
        });
        if refs.is_empty() && depth.commits == 1 {
            let shallow = [self.commit.to_owned()].into();
            return Ok(Boundary { refs, shallow, is_truncated: false, inner: BTreeSet::new() });
        }
        let objects = refs.values().map(String::as_str).chain([self.commit]);
        let input = self.input(objects)?;
        let only = if depth.commits == 1 { "--no-walk" } else { "--parents" };
        let listed = self.git.run_with("rev-list", &["--stdin", only], input)?;
        let listed = String::from_utf8_lossy(&listed);
        let parents: HashMap<&str, &str> =
            listed.lines().map(|line| line.split_once(' ').unwrap_or((line, ""))).collect();
        if depth.commits == 1 {
            let shallow = parents.into_keys().map(str::to_owned).collect();
            return Ok(Boundary { refs, shallow, is_truncated: false, inner: BTreeSet::new() });
        }
        // Let Git resolve the tips to commits, because a tag may point to another tag.
        let input = self.input(refs.values().map(String::as_str).chain([self.commit]))?;
        let tips = self.git.run_with("rev-list", &["--stdin", "--no-walk"], input)?;
        let tips = String::from_utf8_lossy(&tips);
        let (mut level, mut seen) = (tips.lines().collect::<Vec<_>>(), HashSet::new());
        for _ in 1..depth.commits {
            level.retain(|commit| seen.insert(*commit));
            let below = level.iter().filter_map(|commit| parents.get(commit));
            level =
                below.flat_map(|parents| parents.split(' ')).filter(|p| !p.is_empty()).collect();
            if level.is_empty() {
                break;
            }
        }
        let ends = level.into_iter().filter(|commit| !seen.contains(commit)).map(str::to_owned);
        let here = Vec::from_iter(cut.iter().map(String::as_str).filter(|it| seen.contains(it)));
        let is_cut = !here.is_empty() && self.have_parents(here.iter().copied())?;
        let shallow = ends.chain(here.into_iter().map(str::to_owned)).collect();
        let inner = seen.iter().filter(|it| !cut.contains(**it)).map(|it| (*it).to_owned());
        Ok(Boundary { refs, shallow, is_truncated: is_cut, inner: inner.collect() })
    }

    /// Whether any of these commits has a parent. If none of a shallow clone's oldest commits has a
    /// parent, the clone has the full history.
    fn have_parents<'c>(
        &self,
        commits: impl Iterator<Item = &'c str>,
    ) -> Result<bool, SourceError> {
        let output = self.git.run_with("cat-file", &["--batch"], self.input(commits)?)?;
        let output = String::from_utf8_lossy(&output);
        let mut pairs = output.lines().zip(output.lines().skip(1));
        Ok(pairs.any(|(one, next)| one.starts_with("tree ") && next.starts_with("parent ")))
    }

    /// Returns packs that contain every object reachable from `roots`, down to the `shallow`
    /// boundary.
    fn history_packs(
        &self,
        roots: &BTreeSet<String>,
        shallow: &BTreeSet<String>,
        known: &mut PackCache,
    ) -> Result<Vec<Pack>, SourceError> {
        let all = self.wanted.wants_all();
        let wanted = {
            let mut hasher = blake3::Hasher::new();
            roots.iter().chain(shallow).for_each(|name| {
                hasher.update(name.as_bytes());
            });
            hasher.finalize().to_hex().to_string()
        };
        let packs = known.packs(all);
        let held = packs.iter().flat_map(|pack| [pack.objects, pack.index]);
        let held = self.store.missing(FUNCTION, &held.collect::<Vec<_>>()).is_empty();
        if held && packs.iter().any(|pack| pack.request_hash == wanted) {
            return Ok(packs.clone());
        }
        let mut input = String::new();
        for commit in shallow {
            let _ = writeln!(input, "--shallow {commit}");
        }
        roots.iter().for_each(|root| input.extend([root, "\n"]));
        let mut more = None;
        // Extend the earlier packs of a full history only if the clone was never shallow. A shallow
        // clone may have been deepened since, and an incremental pack would omit the older commits.
        let whole = !all || (shallow.is_empty() && packs.iter().all(|pack| !pack.tips.is_empty()));
        if held && whole && !packs.is_empty() && packs.len() < PACKS_MAX {
            // Exclude what the earlier packs already hold. For a full history, that is each packed
            // tip with all of its ancestors. For a shallow history, it is only each tip's tree.
            let files = if all { "" } else { "^{tree}" };
            let mut input = input.clone();
            for tip in packs.iter().flat_map(|pack| &pack.tips) {
                let _ = writeln!(input, "^{tip}{files}");
            }
            // This fails if a previously packed commit no longer exists. Everything is then
            // repacked.
            more = self.pack(&["--revs"], &input, None).ok();
        }
        let anew = more.is_none();
        let pack = match more {
            Some(pack) => pack,
            None => self.pack(&["--revs"], &input, None)?,
        };
        if anew {
            packs.clear();
        }
        let commit = std::iter::once(self.commit.to_owned());
        let others = roots.iter().filter(|root| all && *root != self.commit).cloned();
        let tips = if all && !shallow.is_empty() { 0 } else { TIPS_MAX };
        let tips = commit.chain(others).take(tips).collect();
        // If there are no new objects, record that the existing packs also cover this request.
        match (pack, packs.last_mut()) {
            (Some(pack), _) => packs.push(Pack { request_hash: wanted, tips, ..pack }),
            (None, Some(last)) => last.request_hash = wanted,
            (None, None) => (),
        }
        Ok(packs.clone())
    }

    /// Runs `git pack-objects` on `input` and stores the pack. Returns `None` if there are no
    /// objects to pack.
    fn pack(
        &self,
        arguments: &[&str],
        input: &str,
        objects: Option<&Path>,
    ) -> Result<Option<Pack>, SourceError> {
        // Git writes a temporary pack into the object directory and then renames it. Use a scratch
        // object directory with the user's as an alternate, because the user's may be read-only or
        // on another file system.
        let borrowing = || {
            let place = TempDir::new_in(self.scratch)?;
            let lender = std::path::absolute(objects.unwrap_or(self.objects))?;
            // Refer to the alternate through a symbolic link, because its path may contain a
            // newline.
            std::os::unix::fs::symlink(lender, place.path().join("lender"))?;
            std::fs::create_dir(place.path().join("info"))?;
            std::fs::write(place.path().join("info/alternates"), "lender\n").map(|()| place)
        };
        let place = borrowing().map_err(|source| SourceError::Scratch { source })?;
        let base = place.path().join("pack");
        let base = base.to_string_lossy();
        // Reuse the deltas in the user's repository and search for no new ones. The search would
        // take longer than transferring the bytes that it saves.
        let fixed =
            ["--quiet", "--non-empty", "--delta-base-offset", "--window=0", "--compression=3"];
        let arguments = [&fixed[..], arguments, &[&*base]].concat();
        let input = self.input(input.lines())?;
        let git = self.git.with_objects(place.path());
        let name = git.run_with("pack-objects", &arguments, input)?;
        let name = String::from_utf8_lossy(&name).trim().to_owned();
        if name.is_empty() {
            return Ok(None);
        }
        let put = |kind: &str| {
            let path = place.path().join(format!("pack-{name}.{kind}"));
            self.store.put_file(FUNCTION, &path).map_err(tree::TreeError::Store)
        };
        let (objects, index) = (put("pack")?, put("idx")?);
        Ok(Some(Pack { name, objects, index, request_hash: String::new(), tips: Vec::new() }))
    }

    /// Writes `lines` to a temporary file for use as Git's standard input.
    fn input<'l>(&self, lines: impl Iterator<Item = &'l str>) -> Result<File, SourceError> {
        let mut bytes = Vec::new();
        lines.for_each(|line| bytes.extend([to_os_name(line).as_bytes(), b"\n"].concat()));
        self.bytes(&bytes)
    }

    fn bytes(&self, bytes: &[u8]) -> Result<File, SourceError> {
        let write = || {
            let mut file = tempfile::tempfile_in(self.scratch)?;
            file.write_all(bytes)?;
            file.rewind()?;
            Ok(file)
        };
        write().map_err(|source| SourceError::Scratch { source })
    }
}
