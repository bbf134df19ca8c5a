//! Detects when a cached step accesses a file outside its workspace that was not copied into the
//! sandbox. Large files and settings with credentials are not copied. A step that accesses them
//! runs without the cache.
//!
//! A dangling symlink replaces each file. The symlink's access time changes even if the step only
//! checks that the file exists. An empty placeholder file would not reveal that check. inotify
//! reports listings of the symlink's directory. Redacted copies would not work, because no rule
//! removes every secret from every format and leaves the file valid.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, InotifyEvent, WatchDescriptor};
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use steading_cas::Dir;
use steading_cas::fs::name_encoding::to_os_name;

use super::around::Around;
use super::decoys::undated;
use crate::exec::workspace::Workspace;

/// Where the links lead. There is nothing.
const NOWHERE: &str = "/steading/hidden";

/// Stand where something is that the step does not get.
#[derive(Debug)]
pub(super) struct Hidden {
    events: Inotify,
    /// The folders that the links are in, as the job's steps call them.
    folders: BTreeMap<WatchDescriptor, PathBuf>,
    links: Vec<Link>,
}

#[derive(Debug)]
struct Link {
    /// In the copy.
    at: PathBuf,
    /// How the job's steps call it.
    seen: PathBuf,
    inode: u64,
}

/// A folder around a workspace, of which something is hidden.
#[derive(Debug)]
struct Beside<'a> {
    real: &'a Dir,
    copy: &'a Dir,
    /// How the job's steps call it.
    seen: &'a Path,
    owner: Option<(u32, u32)>,
    /// What the step sees of it all the same: tools.
    shown: &'a [&'a Path],
}

impl Hidden {
    /// `dir`: where the copies of the folders are. None where a step gets all that there is.
    ///
    /// # Errors
    ///
    /// Nobody could tell who asks for what is hidden.
    pub(super) fn place(
        workspace: &Workspace,
        all: &[Around],
        shown: &[&Path],
        dir: &Path,
        owner: Option<(u32, u32)>,
    ) -> io::Result<Option<Self>> {
        let all: Vec<&Around> = all.iter().filter(|it| !it.hidden.is_empty()).collect();
        if all.is_empty() {
            return Ok(None);
        }
        let mut hidden = Self::new()?;
        for Around { seen, place, hidden: paths, .. } in all {
            let (real, copy) = (workspace.open_dir(seen)?, Dir::open(&dir.join(place))?);
            let of = Beside { real: &real, copy: &copy, seen, owner, shown };
            paths.iter().try_for_each(|path| hidden.hide(&of, Path::new(&*to_os_name(path))))?;
        }
        hidden.watch()?;
        Ok(Some(hidden))
    }

    fn new() -> io::Result<Self> {
        let events = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        Ok(Self { events, folders: BTreeMap::new(), links: Vec::new() })
    }

    fn hide(&mut self, of: &Beside<'_>, path: &Path) -> io::Result<()> {
        let seen = of.seen.join(path);
        if of.shown.contains(&seen.as_path()) {
            return Ok(());
        }
        let (Some(inside), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(Errno::EINVAL.into());
        };
        let above = of.copy.make_beneath(&Path::new(".").join(inside), of.owner)?;
        let inner = Path::new(".").join(path);
        if of.shown.iter().any(|tool| tool.starts_with(&seen)) || of.copy.beneath(&inner).is_ok() {
            // The rest of it.
            of.copy.make_beneath(&inner, of.owner)?;
            for (name, _) in of.real.beneath(path)?.entries()? {
                self.hide(of, &path.join(name))?;
            }
            return Ok(());
        }
        let place = above.fd_path().join(name);
        undated(&above, || symlink(NOWHERE, &place))?;
        if let Some((user, group)) = of.owner {
            lchown(&place, Some(user), Some(group))?;
        }
        let unused = || {
            let (never, as_it_is) = (TimeSpec::new(0, 0), TimeSpec::UTIME_OMIT);
            utimensat(AT_FDCWD, &place, &never, &as_it_is, UtimensatFlags::NoFollowSymlink)
        };
        unused()?;
        if fs::metadata(&place).is_ok() || fs::symlink_metadata(&place)?.atime() == 0 {
            return Err(io::Error::other(
                "the file system does not record access times (`noatime`)",
            ));
        }
        unused()?;
        let inode = fs::symlink_metadata(&place)?.ino();
        self.links.push(Link { at: of.copy.path().join(path), seen, inode });
        Ok(())
    }

    /// From now on it is told who lists the folders.
    fn watch(&mut self) -> io::Result<()> {
        for Link { at, seen, .. } in &self.links {
            let (Some(at), Some(seen)) = (at.parent(), seen.parent()) else { continue };
            self.folders.insert(
                super::platform::insist(&self.events, at, AddWatchFlags::IN_OPEN)?,
                seen.to_owned(),
            );
        }
        Ok(())
    }

    /// What was asked for, moved, removed or listed. The links stay: nobody looks there again.
    pub(super) fn asked(self) -> io::Result<Option<PathBuf>> {
        let is_used = |link: &&Link| {
            let is_unused = |found: fs::Metadata| found.ino() == link.inode && found.atime() == 0;
            !fs::symlink_metadata(&link.at).is_ok_and(is_unused)
        };
        let mut asked = self.links.iter().find(is_used).map(|link| link.seen.clone());
        while asked.is_none() {
            let events = match self.events.read_events() {
                Err(Errno::EAGAIN) => break,
                events => events?,
            };
            // More than the kernel tells: nobody knows.
            let too_many = |event: &InotifyEvent| event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW);
            // What has a name is in one of the folders.
            let listed = events.iter().filter(|event| event.name.is_none());
            asked = listed.filter_map(|event| self.folders.get(&event.wd).cloned()).next();
            if events.iter().any(too_many) {
                asked = asked.or_else(|| self.folders.values().next().cloned());
            }
        }
        Ok(asked)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn who_asks_for_what_is_hidden_is_noticed_and_who_works_beside_it_is_not() {
        for (script, asked) in [
            ("cat .config/other; echo more >> .config/other; mkdir new; cd .config", None),
            ("[ -f .npmrc ] || true", Some(".npmrc")),
            ("cat .npmrc || true", Some(".npmrc")),
            ("rm .npmrc", Some(".npmrc")),
            ("rm .npmrc; echo own > .npmrc", Some(".npmrc")),
            ("mv .config x", Some(".config/tool")),
            ("cat .config/* || true", Some(".config/tool")),
            ("find . -type f", Some("")),
            ("[ -d large ] || true", Some("large")),
            ("[ -L large/lib/none ] || true", Some("large")),
            ("mkdir -p large/new || true", Some("large")),
            // Of this one tool is shown.
            ("ls shown/bin", None),
            ("[ -d shown/rest ] || true", Some("shown/rest")),
        ] {
            let (real, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            for (dir, path) in [
                (&copy, ".config/other"),
                (&copy, "shown/bin/tool"),
                (&real, "shown/bin/tool"),
                (&real, "shown/rest"),
            ] {
                fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
                fs::write(dir.path().join(path), "").unwrap();
            }
            let (seen, tool) = (Path::new("/home/runner"), Path::new("/home/runner/shown/bin"));
            let (real, at) = (Dir::open(real.path()).unwrap(), Dir::open(copy.path()).unwrap());
            let of = Beside { real: &real, copy: &at, seen, owner: None, shown: &[tool] };
            let mut hidden = Hidden::new().unwrap();
            for path in [".npmrc", ".config/tool", "large", "shown"] {
                hidden.hide(&of, Path::new(path)).unwrap();
            }
            hidden.watch().unwrap();
            let ran = Command::new("sh").args(["-c", script]).current_dir(copy.path()).output();
            assert!(ran.unwrap().status.success(), "{script}");
            let asked = asked.map(|path| seen.join(path));
            assert_eq!(hidden.asked().unwrap(), asked, "{script}");
        }
    }
}
