//! What a machine lacked when a command failed on it: another one may have that.

use std::path::Path;

use super::scan;
use crate::process::Exit;
use crate::util::disk_space::DiskSpace;

/// How programs tell of a disk without room, which may have some again by now.
const DISK_FULL: [&str; 2] = ["no space left on device", "disk quota exceeded"];

/// `log`: where it is kept, on the disk that the command wrote to. Asked as soon as that ended.
pub(super) fn lack(exit: &Exit, log: &Path) -> Option<&'static str> {
    if exit.succeeded() {
        None
    } else if exit.out_of_processes.is_some() {
        Some("the step failed after reaching the limit on processes")
    } else if DiskSpace::measure(log).is_ok_and(|look| look.is_full())
        || scan::says(log, &DISK_FULL)
    {
        Some("the step failed while the disk was full")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_is_put_down_to_what_the_machine_lacked() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let failed = Exit { code: Some(1), ..Exit::default() };
        let limited = Exit { out_of_processes: Some(9), ..failed };
        for (exit, said, lacks) in [
            (failed, "error: a.c:1: no\n", ""),
            (failed, "cc: a.o: No space left on device\n", "disk"),
            (failed, "write: disk quota exceeded", "disk"),
            (limited, "fork: Resource temporarily unavailable", "processes"),
            (Exit { code: Some(0), ..limited }, "No space left on device", ""),
        ] {
            std::fs::write(log.path(), said).unwrap();
            let found = lack(&exit, log.path()).unwrap_or_default();
            assert!(found.contains(lacks) && found.is_empty() == lacks.is_empty(), "{said}");
        }
    }
}
