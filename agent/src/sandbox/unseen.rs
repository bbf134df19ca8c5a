//! Which programs a command looked for that it would have found without a sandbox: a test may skip
//! itself for want of one, and succeed.
//!
//! In a folder of PATH stands a link for each that leads nowhere. Who searches follows it and goes on,
//! and the link's last use tells of that. They are in memory, so it does not matter what the disk notes.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use serde::{Deserialize, Serialize};

/// The folder of the links, inside.
pub const UNSEEN: &str = "/run/unseen";

/// The programs of one tool that is on PATH outside, and not shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unseen {
    /// What `cache.tools` calls it.
    pub tool: String,
    pub programs: Vec<String>,
    /// Entries of PATH inside that are searched before it would be.
    pub before: Vec<String>,
    /// A folder of PATH links to it: it may be found inside, but without what it needs.
    pub is_linked: bool,
    /// Why no step gets them, whatever it names, as the end of a sentence about one.
    pub barred: Option<String>,
}

/// One of them that was looked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missed {
    pub program: String,
    pub tool: String,
    /// The search went on to another one of that name.
    pub has_other: bool,
    /// See [`Unseen::barred`].
    pub barred: Option<String>,
}

/// The links: program and tool of each.
#[derive(Debug)]
pub(super) struct Links<'a>(Vec<(&'a str, &'a Unseen)>);

impl<'a> Links<'a> {
    /// Inside. `cwd`: what entries of PATH may be relative to.
    pub(super) fn place(all: &'a [Unseen], path: &str, cwd: &Path) -> io::Result<Self> {
        let mut links = Vec::new();
        if !path.contains(UNSEEN) {
            return Ok(Self(links));
        }
        fs::create_dir(UNSEEN)?;
        for tool @ Unseen { programs, before, .. } in all {
            for program in programs {
                if before.iter().any(|dir| cwd.join(dir).join(program).is_file()) {
                    continue;
                }
                let link = Path::new(UNSEEN).join(program);
                match symlink("/steading/hidden", &link) {
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                    made => made?,
                }
                let never = TimeSpec::new(0, 0);
                utimensat(AT_FDCWD, &link, &never, &never, UtimensatFlags::NoFollowSymlink)?;
                links.push((program.as_str(), tool));
            }
        }
        // Installers look for a folder of PATH that they may write to.
        fs::set_permissions(UNSEEN, Permissions::from_mode(0o555))?;
        Ok(Self(links))
    }

    /// The first one that was looked for; of those that are barred, else of those not found at all, if there are any.
    pub(super) fn missed(&self, path: &str, cwd: &Path) -> Option<Missed> {
        let used =
            self.0.iter().filter_map(|&(program, Unseen { tool, is_linked, barred, .. })| {
                let about = Path::new(UNSEEN).join(program).symlink_metadata().ok();
                let about = about.filter(|it| it.atime() != 0)?;
                let has_other =
                    !is_linked && path.split(':').any(|dir| cwd.join(dir).join(program).is_file());
                let when = (about.atime(), about.atime_nsec());
                Some((barred.is_none(), has_other, when, program, tool, barred))
            });
        let (_, has_other, _, program, tool, barred) = used.min()?;
        let (program, tool, barred) = (program.to_owned(), tool.clone(), barred.clone());
        Some(Missed { program, tool, has_other, barred })
    }
}
