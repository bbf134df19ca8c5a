//! Starts processes under the conditions of a pod with `hostUsers: false`, but without Kubernetes.

use std::path::Path;
use std::process::Command;

use steading_capabilities::skip;

use crate::test_farm::{Farm, Process, wait_for};

/// Unmounts everything below the system directories, and then runs its arguments. The kernel would
/// lock those mounts in the user namespace, whereas a container runtime creates them inside it.
const UNMOUNT: &str = r#"findmnt --list --noheadings --output TARGET | grep -E '^/(etc|opt|usr|var)/' |
  xargs --no-run-if-empty --delimiter '\n' umount --lazy --quiet; exec "$@""#;

/// Waits for the ID maps, and then runs its arguments with an empty `/run`.
const ENTER: &str =
    r#"until grep -q . /proc/self/gid_map; do :; done; mount -t tmpfs tmpfs /run && exec "$@""#;

/// Starts `stead` as root in a user namespace with 65,536 IDs. `namespaces` holds further options
/// of `unshare`. Reports a skip and returns `None` if the machine does not allow this.
pub fn spawn(farm: &Farm, name: &str, namespaces: &[&str], args: &[&str]) -> Option<Process> {
    if !nix::unistd::geteuid().is_root() {
        skip("root", "only root can map that many users into a namespace");
        return None;
    }
    let unshare = ["--user", "--mount"];
    if !Command::new("unshare").args(unshare).arg("true").status().is_ok_and(|it| it.success()) {
        skip("namespaces", "there are no user namespaces");
        return None;
    }
    let mut command = farm.command(name, Path::new("unshare"), &["--mount"]);
    command.args(["sh", "-c", UNMOUNT, "sh", "unshare"]).args(unshare);
    command.args(namespaces).args(["sh", "-c", ENTER, "sh"]).arg(farm.program()).args(args);
    let process = farm.start_command(name, command, false);
    let map = |kind: &str| format!("/proc/{}/{kind}_map", process.pid());
    wait_for("the user namespace", || std::fs::read(map("uid")).is_ok_and(|it| it.is_empty()));
    for kind in ["uid", "gid"] {
        std::fs::write(map(kind), "0 0 65536").expect("map the IDs");
    }
    Some(process)
}
