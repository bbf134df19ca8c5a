//! Caches a successful probe of a kernel feature until the next reboot, because each probe has to
//! start a process.

use std::fs;
use std::path::Path;

use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};

/// Lines of `/proc/self/status` that describe this process's privileges.
const PRIVILEGE_FIELDS: [&str; 5] = ["CapEff:", "CapBnd:", "NoNewPrivs:", "Seccomp:", "Groups:"];

/// Kernel settings that restrict the creation of namespaces.
const LIMITS: [&str; 3] = [
    "/proc/sys/user/max_user_namespaces",
    "/proc/sys/user/max_mnt_namespaces",
    "/proc/sys/kernel/unprivileged_userns_clone",
];

/// The conditions under which a probe succeeded: the boot ID, the agent's user, and a hash of its
/// privileges.
#[derive(Debug, Serialize, Deserialize, PartialEq, Eq)]
struct ProbeConditions {
    boot: String,
    user: u32,
    rights: String,
}

impl ProbeConditions {
    fn now() -> Self {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self { boot, user: geteuid().as_raw(), rights: rights() }
    }
}

/// Returns true if `file` records a successful probe under the current conditions.
pub(crate) fn is_cached(file: &Path) -> bool {
    let known = fs::read(file)
        .ok()
        .and_then(|bytes| serde_json::from_slice::<ProbeConditions>(&bytes).ok());
    known.is_some_and(|known| known == ProbeConditions::now())
}

/// Records a successful probe in `file`.
pub(crate) fn remember(file: &Path) {
    let bytes =
        serde_json::to_vec(&ProbeConditions::now()).expect("a struct of plain values is JSON");
    // Ignore errors: without the file, the probe merely runs again.
    let made = file.parent().map_or(Ok(()), fs::create_dir_all);
    let _ = made.and_then(|()| fs::write(file, bytes));
}

fn rights() -> String {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let lines =
        status.lines().filter(|line| PRIVILEGE_FIELDS.iter().any(|right| line.starts_with(right)));
    let mut rights: Vec<String> = lines.map(str::to_owned).collect();
    for namespace in ["user", "mnt"] {
        let name = fs::read_link(format!("/proc/self/ns/{namespace}")).unwrap_or_default();
        rights.push(name.display().to_string());
    }
    rights.extend(LIMITS.iter().filter_map(|path| fs::read_to_string(path).ok()));
    blake3::hash(rights.join("\n").as_bytes()).to_hex().to_string()
}
