//! Detects whether a cached step used the Git repository or the event payload. The repository is
//! hidden from the step, and the payload is not part of the step's cache key.
//!
//! The sandbox replaces each repository with a decoy, a minimal fake repository. inotify reports
//! when the step opens a decoy or the event file. A step that used Git runs again without the cache
//! and is not cached for a day. The result of a step that read the event is not stored.
//!
//! Searching the step's inputs for mentions of Git or the event would not work. Bundlers and
//! `go build` use Git without mentioning it, and one unused script that mentions
//! `GITHUB_EVENT_PATH` would disable caching for a whole repository.

use std::fs::{self, File, FileTimes};
use std::io::{self, Write as _};
use std::os::unix::fs::fchown;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, InotifyEvent, WatchDescriptor};
use steading_cas::Dir;
use steading_cas::fs::name_encoding::to_os_name;
use steading_cas::tree::Directory;

use super::listed;
use super::platform::insist;

const NAME: &str = ".git";

/// What a repository has at least, so that no library gives up before it opens anything; and what builds look for
/// before they ask git. Nobody hears of a question whether something is there.
const FILES: [(&str, &str); 9] = [
    ("HEAD", "ref: refs/heads/none\n"),
    ("config", "[core]\n\trepositoryformatversion = 0\n"),
    // Lints look for empty files and folders.
    ("hooks/none", "\n"),
    ("index", "\n"),
    ("packed-refs", "\n"),
    ("refs/heads/main", "\n"),
    ("refs/heads/master", "\n"),
    ("refs/heads/none", "\n"),
    (OBJECTS, "\n"),
];

/// Without its folder no library takes the rest for a repository.
const OBJECTS: &str = "objects/none";

/// Stand where the repositories of the workspace are.
#[derive(Debug)]
pub(super) struct Decoys {
    /// The folders that they are in. Open, for the step may lead their names elsewhere.
    above: Vec<Dir>,
    /// None where there is nothing to watch.
    events: Option<Inotify>,
    /// The event's file.
    event: Option<WatchDescriptor>,
    /// The kernel watches no more: whoever wants to read the event may have done so.
    blind: bool,
    is_beside_cargo: bool,
}

/// What a step looked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Asked {
    /// It did not get that.
    pub git: bool,
    /// What the run is about, which is in no key.
    pub event: bool,
}

impl Decoys {
    /// `repositories`: paths in the copy, and whether cargo is to pass them by: it reads `HEAD` before it gives up,
    /// so only who goes on to the branch is noticed. `program`: what the step finds as git, which nobody else runs.
    /// `event`: what it finds as the run's event.
    pub(super) fn place(
        copy: &Path,
        (repositories, is_beside_cargo): (&[String], bool),
        (program, event): (Option<&Path>, Option<&Path>),
        owner: Option<(u32, u32)>,
    ) -> io::Result<Self> {
        if repositories.is_empty() && program.is_none() && event.is_none() {
            return Ok(Self { blind: false, ..Self::blind() });
        }
        let events = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        if let Some(program) = program {
            insist(&events, program, AddWatchFlags::IN_OPEN)?;
        }
        let event =
            event.map(|event| insist(&events, event, AddWatchFlags::IN_OPEN)).transpose()?;
        let (copy, mut above) = (Dir::open(copy)?, Vec::new());
        for path in repositories {
            let folder = copy.beneath(&Path::new(".").join(to_os_name(path)))?;
            undated(&folder, || {
                let decoy = folder.make_beneath(Path::new(NAME), owner)?;
                let mut folders = Vec::new();
                for (name, text) in FILES.iter().filter(|it| !is_beside_cargo || it.0 != OBJECTS) {
                    if let Some((folder, _)) = name.rsplit_once('/') {
                        folders.push(decoy.make_beneath(Path::new(folder), owner)?);
                    }
                    let path = decoy.fd_path().join(name);
                    let mut file = File::options().write(true).create_new(true).open(path)?;
                    file.write_all(text.as_bytes())?;
                    if let Some((user, group)) = owner {
                        fchown(&file, Some(user), Some(group))?;
                    }
                }
                // Or it would build again what depends on them.
                let names = FILES.iter().flat_map(|it| Path::new(it.0).ancestors());
                for name in names.filter(|_| is_beside_cargo) {
                    if let Ok(it) = File::open(decoy.fd_path().join(name)) {
                        it.set_modified(std::time::UNIX_EPOCH)?;
                    }
                }
                let flags = AddWatchFlags::IN_OPEN
                    | AddWatchFlags::IN_CREATE
                    | AddWatchFlags::IN_DELETE
                    | AddWatchFlags::IN_MOVE
                    | AddWatchFlags::IN_MOVE_SELF;
                for folder in folders.iter().chain([&decoy]) {
                    insist(&events, &folder.fd_path(), flags)?;
                }
                Ok(())
            })?;
            above.push(folder);
        }
        Ok(Self { above, events: Some(events), event, blind: false, is_beside_cargo })
    }

    /// Where nothing but the event would be watched, and it cannot be.
    pub(super) fn blind() -> Self {
        Self { above: Vec::new(), events: None, event: None, blind: true, is_beside_cargo: false }
    }

    /// Takes them away again. What anybody looked for.
    pub(super) fn clear(self) -> io::Result<Asked> {
        let mut asked = Asked { event: self.blind, git: false };
        // A few hundred at a time; the kernel keeps no more than some thousands.
        while let Some(events) = self.events.as_ref().filter(|_| !asked.git) {
            let found = match events.read_events() {
                Err(Errno::EAGAIN) => break,
                events => events?,
            };
            let is_cargos = |event: &InotifyEvent| {
                let is_head = event.name.as_ref().is_some_and(|name| name == "HEAD");
                self.is_beside_cargo && is_head && event.mask == AddWatchFlags::IN_OPEN
            };
            for question in found.iter().filter(|event| is_question(event) && !is_cargos(event)) {
                let is_event = Some(question.wd) == self.event;
                asked.event |= is_event;
                asked.git |= !is_event;
            }
        }
        for folder in &self.above {
            undated(folder, || folder.remove(NAME))?;
        }
        Ok(asked)
    }
}

/// Which of the inputs' folders are repositories; the empty path is the folder itself.
pub(super) fn repositories(folder: &Path, inputs: &Directory) -> Vec<String> {
    let mut folders = listed::folders(inputs);
    // A link counts itself: where it leads is not this agent's to ask.
    folders.retain(|path| fs::symlink_metadata(folder.join(to_os_name(path)).join(".git")).is_ok());
    folders
}

/// A list of the workspace's files opens folders, and asks nothing.
fn is_question(event: &InotifyEvent) -> bool {
    let lists = AddWatchFlags::IN_OPEN | AddWatchFlags::IN_ISDIR;
    !event.mask.contains(lists)
}

/// Does something to what is in a folder, which keeps its date.
pub(super) fn undated(folder: &Dir, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let open = File::open(folder.fd_path())?;
    let dated = FileTimes::new().set_modified(open.metadata()?.modified()?);
    change()?;
    open.set_times(dated)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::ffi::OsStrExt as _;
    use std::os::unix::fs::symlink;
    use std::process::Command;

    use steading_cas::tree::Entry;

    use super::*;

    #[test]
    fn who_asks_git_is_noticed_and_who_looks_at_files_is_not() {
        let git = |words: &str| format!("git {words} 2>/dev/null || true");
        for (script, asked) in [
            ("find . -name '*.c' | wc -l; ls -la; test -d .git".to_owned(), false),
            // More than the kernel tells at once.
            (format!("for i in $(seq 200); do find . > /dev/null; done; {}", git("status")), true),
            ("echo more >> a/a.c; rm a/a.c; mkdir b".to_owned(), false),
            (git("ls-files"), true),
            (format!("cd a; {}", git("status")), true),
            ("cat .git/HEAD".to_owned(), true),
            ("cat .git/refs/heads/main".to_owned(), true),
            ("rm -rf .git".to_owned(), true),
            ("mv a b; cat b/.git/HEAD".to_owned(), true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("a")).unwrap();
            fs::write(dir.path().join("a/a.c"), "").unwrap();
            let date = || fs::metadata(dir.path()).unwrap().modified().unwrap();
            let before = date();
            let repositories = [String::new(), "a".to_owned()];
            let nothing = (None, None);
            let decoys = Decoys::place(dir.path(), (&repositories, false), nothing, None).unwrap();
            assert_eq!(date(), before);
            let ran = Command::new("sh").args(["-c", &script]).current_dir(dir.path()).output();
            assert!(ran.unwrap().status.success(), "{script}");
            assert_eq!(decoys.clear().unwrap().git, asked, "{script}");
            assert!(!dir.path().join(".git").exists(), "{script}");
        }
    }

    #[test]
    fn cargo_may_read_the_head_and_who_reads_its_branch_is_noticed() {
        for (files, asked) in [(&["HEAD"][..], false), (&["HEAD", "refs/heads/none"], true)] {
            let dir = tempfile::tempdir().unwrap();
            let root = (&[String::new()][..], true);
            let decoys = Decoys::place(dir.path(), root, (None, None), None).unwrap();
            for file in files {
                fs::read(dir.path().join(NAME).join(file)).unwrap();
            }
            assert!(!dir.path().join(NAME).join("objects").exists());
            assert_eq!(decoys.clear().unwrap().git, asked, "{files:?}");
        }
    }

    #[test]
    fn nothing_is_removed_where_a_step_leads_a_name() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::create_dir(other.path().join(NAME)).unwrap();
        let decoys =
            Decoys::place(dir.path(), (&["sub".to_owned()], false), (None, None), None).unwrap();
        fs::remove_dir_all(dir.path().join("sub")).unwrap();
        symlink(other.path(), dir.path().join("sub")).unwrap();
        assert!(decoys.clear().unwrap().git);
        assert!(other.path().join(NAME).exists());
    }

    #[test]
    fn repositories_are_known_whatever_bytes_their_folders_have() {
        let dir = tempfile::tempdir().unwrap();
        let latin = std::ffi::OsStr::from_bytes(b"caf\xe9");
        fs::create_dir_all(dir.path().join(latin).join(".git")).unwrap();
        let mut inputs = Directory::default();
        for path in ["caf\u{10ffe9}", "other"] {
            inputs.insert(path, Entry::Directory(Directory::default())).unwrap();
        }
        assert_eq!(repositories(dir.path(), &inputs), ["caf\u{10ffe9}"]);
    }
}
