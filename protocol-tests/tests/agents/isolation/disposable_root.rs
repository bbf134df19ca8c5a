//! Tests `sudo` and the disposable root of jobs, on a host and in a simulated pod.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use steading_protocol_tests::job_isolation::{JOB_PROCESS, has_disposable_roots, host_pid};
use steading_protocol_tests::simulated_pod;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{Process, wait_for, wait_for_lines};

use super::{PrivateEtc, assert_succeeds, job, stdout_of, submit};
use crate::STEAD;

/// Installs a package that the job builds. APT has no sources, so it contacts no repository.
const INSTALL: &str = r#"
mkdir -p package/DEBIAN package/usr/bin
printf '%s\n' 'Package: steading-test' 'Version: 1' 'Architecture: all' 'Description: A test' \
  'Maintainer: Test <test@example.org>' > package/DEBIAN/control
printf '#!/bin/sh\necho installed\n' > package/usr/bin/steading-test
chmod +x package/usr/bin/steading-test
dpkg-deb --root-owner-group --build package local.deb
sudo apt-get install -y -o Dir::Etc::SourceList=/dev/null -o Dir::Etc::SourceParts=/dev/null ./local.deb
test "$(steading-test)" = installed
dpkg --status steading-test
install /usr/bin/steading-test /usr/local/bin/
mkdir /opt/steading-test
sudo touch /etc/steading-test"#;

/// Succeeds if nothing remains of [`INSTALL`].
const IS_PRISTINE: &str = r#"
for path in /usr/bin /usr/local/bin /opt /etc; do test ! -e $path/steading-test; done
test -z "$(grep -x 'Package: steading-test' /var/lib/dpkg/status)""#;

const SUDO_FORMS: &str = r#"
set -x
test "$(id -u)" != 0
test "$(sudo id -u)" = 0
test "$(sudo -n -u nobody id -un)" = nobody
test "$(sudo pwd)" = "$PWD"
test "$(umask 077; sudo sh -c umask)" = 0077
test "$(sudo unshare --net sudo -u runner readlink /proc/self/ns/net)" != "$(readlink /proc/self/ns/net)"
test -d /etc/sudoers.d
export KEPT=yes
test "$(sudo -E sh -c 'echo $KEPT')" = yes
test "$(sudo GIVEN='a b' sh -c 'echo "$GIVEN"')" = 'a b'
echo piped | sudo tee /etc/piped > /dev/null
test "$(cat /etc/piped) $(stat -c %U /etc/piped)" = 'piped root'
sudo sh -c 'exit 7' || status=$?
test "$status" = 7
sudo sh -c 'trap "exit 9" TERM; : > ready; while :; do sleep 0.02; done' &
until [ -e ready ]; do sleep 0.02; done
kill $!
wait $! || status=$?
test "$status" = 9
# The agent must also be able to delete what root leaves in the workspace.
sudo mkdir -m 700 private
sudo touch private/file"#;

/// Perl renames the file because `mv` would fall back to copying it.
const LAYOUT: &str = r#"
set -x
name=${PWD##*/}
test "$PWD" = "/runner/work/$name/$name"
test ! -e private
: > file
from=$PWD
for to in "$HOME" "$RUNNER_TEMP" "$PWD"; do
  perl -e 'rename $ARGV[0], $ARGV[1] or die "rename: $!"' "$from/file" "$to/file"
  ln "$to/file" "$from/link"
  from=$to
done"#;

/// Searches as root for what belongs to the host, the agent and the neighbouring job. The brackets
/// keep each pattern from matching this script or the command line of `grep`.
const SEARCH: &str = r#"
set -x
sudo grep -q public /etc/steading-public
refused sudo grep -sq 'confidentia[l]' /etc/steading-private /etc/steading-closed/file
refused sudo grep -rsq -e 'confidentia[l]' -e 'PRIVATE KE[Y]' DATA FARM
sudo sh -c 'grep -sq "own-proces[s]" /proc/[0-9]*/cmdline' own-process
refused sudo sh -c 'grep -sq -e "neighbour-proces[s]" -e "--coordinato[r]" /proc/[0-9]*/cmdline'"#;

#[test]
fn root_in_a_job_on_a_host_changes_and_sees_only_that_job() {
    check_root(|farm, args| Some(farm.farm().spawn_as(STEAD.as_ref(), "agent", args, false)));
}

#[test]
fn root_in_a_job_in_a_pod_changes_and_sees_only_that_job() {
    // The agents of all pods use the same user IDs, so they must not see each other's processes.
    let namespaces = ["--pid", "--fork", "--kill-child", "--mount-proc"];
    check_root(|farm, args| simulated_pod::spawn(farm.farm(), "agent", &namespaces, args));
}

fn check_root(start_agent: impl FnOnce(&Cluster, &[&str]) -> Option<Process>) {
    if !has_disposable_roots(STEAD.as_ref()) {
        return;
    }
    let Some(_etc) = PrivateEtc::mount() else { return };
    create_file("/etc/steading-public", "public", 0o644);
    create_file("/etc/steading-private", "confidential", 0o600);
    create_directory("/etc/steading-closed", 0o700);
    create_file("/etc/steading-closed/file", "confidential", 0o644);
    // As in a real installation, the agent's data is in a directory that jobs get a copy of.
    let data = tempfile::Builder::new().prefix("steading-").tempdir_in("/var/lib").unwrap();
    std::fs::set_permissions(&data, Permissions::from_mode(0o755)).unwrap();
    let farm = Cluster::without_agents(STEAD, 1);
    let shared = create_directory(farm.farm().dir().join("shared"), 0o777);
    let line = format!(
        "agent --coordinator {} --join {} --name agent --data-dir {} --slots 2 --network shared \
         --mount {}",
        farm.endpoints(),
        farm.token(&["--role", "agent"]),
        data.path().display(),
        shared.display(),
    );
    let Some(_agent) = start_agent(&farm, &Vec::from_iter(line.split(' '))) else { return };

    // The neighbour occupies one slot, so that all other jobs follow each other in the second.
    let script = format!(
        "exec sudo sh -c 'echo {JOB_PROCESS} > {}/neighbour; while :; do sleep 0.1; done' \
         neighbour-process",
        shared.display()
    );
    let neighbour = submit(&farm, &job(&script), &shared, &[("source", "confidential")]);
    let process = wait_for_lines(&shared.join("neighbour"), 1).remove(0);
    std::fs::remove_file(farm.farm().dir().join("project/source")).unwrap();
    let mut grep = Command::new("grep");
    grep.args(["-rlsE", "confidential|PRIVATE KEY", "identity", "cas", "work"]).current_dir(&data);
    let found = String::from_utf8(grep.output().unwrap().stdout).unwrap();
    for directory in ["identity/", "cas/", "work/"] {
        assert!(found.lines().any(|it| it.starts_with(directory)), "{directory} in {found}");
    }

    let search = SEARCH.replace("FARM", &farm.farm().dir().to_string_lossy());
    let search = search.replace("DATA", &format!("{}/", data.path().display()));
    for script in [format!("{INSTALL}{SUDO_FORMS}"), format!("{IS_PRISTINE}{LAYOUT}{search}")] {
        assert_succeeds(&farm, &submit(&farm, &job(&script), &shared, &[]));
    }
    stdout_of(Command::new("sh").args(["-ec", IS_PRISTINE]));

    assert!(host_pid(&process).is_some());
    assert!(farm.output(&["cancel", &neighbour]).status.success());
    wait_for("the cancellation to end root's process", || host_pid(&process).is_none());
    assert_eq!(farm.output(&["watch", &neighbour]).status.code(), Some(1));
}

fn create_file(path: impl AsRef<Path>, text: &str, mode: u32) {
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn create_directory(path: impl Into<PathBuf>, mode: u32) -> PathBuf {
    let path = path.into();
    std::fs::create_dir(&path).unwrap();
    std::fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    path
}
