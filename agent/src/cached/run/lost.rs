//! Decides from a sandboxed execution whether the step must run without the cache.
//!
//! No list covers everything that a sandbox lacks, so the decision depends on what the step tried
//! to access, such as the network or a hidden file. Any other failure counts as a real failure of
//! the step.

use nix::unistd::geteuid;
use steading_cas::tree::Entry;

use super::Step;
use crate::cached::execute::Executed;
use crate::cached::servers::is_said;
use crate::cached::unfit::{ASKS_GIT, MISSES, SERVES, WANTS, WRITES_BESIDE};
use crate::cached::{SideEffects, scan};
use crate::sandbox::{Bind, HOME, Missed};

/// What the kernel says to who writes where a sandbox shows the machine.
const READ_ONLY: &str = "read-only file system";
const CHANGES_MACHINE: &str = "the step tried to modify the system, which the sandbox does not \
                               allow; move those commands to a step without `cache`";

/// What it says to who removes or moves the workspace itself, which is a mount there.
const BUSY: &str = "device or resource busy";

/// What it says to who gives files to other users, or opens a port of the machine's, and is root
/// outside alone.
const BARRED: [&str; 3] = ["invalid argument", "operation not permitted", "permission denied"];

const ASKS_NETWORK: &str = "the step tried to use the network, which `cache: true` does not allow; \
                            set `cache: {network: true}`, or declare `inputs` if the step works \
                            offline";

/// What to do for a step that looked for a program which it does not see.
pub(super) fn missed(executed: &Executed) -> Option<String> {
    let Missed { program, tool, barred, .. } = executed.running.missed.as_ref()?;
    if let Some(why) = barred {
        return Some(format!("{MISSES} `{program}`, which {why}"));
    }
    Some(format!(
        "{MISSES} `{program}` from {tool}, which is hidden from cached steps unless declared; set \
         `tools: [{tool}]` in the step's `cache`"
    ))
}

/// Whether it would not get that program by its name either.
pub(super) fn is_barred(executed: &Executed) -> bool {
    executed.running.missed.as_ref().is_some_and(|it| it.barred.is_some())
}

/// Whether it found no other one of that name either.
pub(super) fn lacks_program(executed: &Executed) -> bool {
    executed.running.missed.as_ref().is_some_and(|it| !it.has_other)
}

impl Step<'_, '_> {
    /// What the step left and no result holds: it is better run outside of a sandbox, where it can
    /// leave what it likes.
    pub(super) fn lost(&self, executed: &Executed) -> Option<String> {
        let whole = self.request.spec.whole;
        if executed.made.asked.git {
            return Some(ASKS_GIT.to_owned());
        }
        if let Some(path) = &executed.made.wanted {
            let path = path.display();
            return Some(format!("{WANTS}: `{path}`"));
        }
        if let Some(why) = missed(executed).filter(|_| whole || is_barred(executed)) {
            return Some(why);
        }
        if let Some(path) = &executed.made.beside {
            return Some(format!(
                "{WRITES_BESIDE} (`{path}`); write to the workspace instead, or remove `cache` \
                 from the step"
            ));
        }
        if whole && scan::says(&executed.log, &[BUSY, READ_ONLY]) {
            return Some(CHANGES_MACHINE.to_owned());
        }
        // Tests may skip what they cannot reach, and succeed.
        if whole && executed.running.sought {
            return Some(ASKS_NETWORK.to_owned());
        }
        if !executed.exit.succeeded() {
            return (whole && geteuid().is_root() && scan::says(&executed.log, &BARRED))
                .then(|| CHANGES_MACHINE.to_owned());
        }
        if let Some(names) = &executed.running.cut_short {
            return Some(format!(
                "`{names}` was still running when the step ended, so the outputs may be \
                 incomplete; wait for it or stop it in the script"
            ));
        }
        if let Some(path) = executed.made.moved.first() {
            return Some(format!(
                "the step moves or removes `{path}`, which contains a Git repository that is \
                 hidden from cached steps"
            ));
        }
        let leads_to_tmp = |path: &&String| {
            let made = executed.made.outputs.get(path);
            matches!(made, Some(Entry::Symlink { target }) if target.starts_with("/tmp/"))
        };
        if let Some(link) = executed.made.changed.iter().find(leads_to_tmp).filter(|_| whole) {
            return Some(format!(
                "{WRITES_BESIDE} (`{link}` is a symlink into `/tmp`); write to the workspace \
                 instead, or remove `cache` from the step"
            ));
        }
        if self.tells_of_toolchain(executed) {
            return Some(
                "the step passes the path of a rustup toolchain to later steps, but that path \
                 exists only in the sandbox"
                    .to_owned(),
            );
        }
        let port = executed.running.port.map(|port| port.to_string());
        let mut names = executed.running.names.iter();
        let named = names.find(|name| is_said(name, &self.key.words)).cloned();
        if let Some(place) = port.or(named).filter(|_| whole) {
            return Some(format!(
                "{SERVES} (listening on {place}) that later steps may use; start the server in a \
                 step without `cache`"
            ));
        }
        let mut changed = executed.made.changed.iter().filter(|_| whole);
        let repository = changed.find(|path| path.split('/').any(|name| name == ".git"))?;
        Some(format!(
            "the step creates a Git repository (`{repository}`), and repositories are never cached"
        ))
    }

    /// Whether later steps would look for rustup's where only the sandbox has them.
    fn tells_of_toolchain(&self, executed: &Executed) -> bool {
        let inside = format!("{HOME}/.rustup");
        let is_moved = |bind: &Bind| bind.source != bind.target && bind.target.starts_with(&inside);
        self.key.tools.binds.iter().any(is_moved) && {
            let SideEffects { output, env, path, .. } = self.key.told(executed.effects.clone());
            [output, env, path].iter().any(|told| String::from_utf8_lossy(told).contains(&inside))
        }
    }
}
