//! Tests how `stead run` isolates jobs for a user without privileges, as on a laptop.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use steading_capabilities::{skip, tool};

use crate::support::CommandOutput;

const NOBODY: u32 = 65_534;

/// Prepares new mount and network namespaces, and then runs its arguments without privileges. The
/// network has a default route that leads nowhere. Of the user-mode network stacks, only those in
/// `programs/bin` remain available.
const START: &str = r#"
ip link set lo up
ip link add uplink type veth peer name router
ip address add 192.0.2.2/24 dev uplink
ip link set uplink up
ip link set router up
ip route add default via 192.0.2.1
mkdir -p /dev/net && mount -t tmpfs -o mode=755 tmpfs /dev/net && mknod -m 666 /dev/net/tun c 10 200
for name in pasta slirp4netns; do
  [ -e programs/bin/$name ] || [ ! -e /usr/bin/$name ] || mount --bind /dev/null /usr/bin/$name
done
mount --bind "$0" stead
export PATH=$HOME/.toolchain/bin:$PWD/programs/bin:/usr/bin:/bin
exec setpriv --reuid 65534 --regid 65534 --clear-groups ./stead "$@""#;

/// Serves the leg's name on port 3000 until the job ends, and defines `check_server`.
const SERVE: &str = r#"
perl -MIO::Socket::INET -e '
  my $server = IO::Socket::INET->new(LocalPort => 3000, Listen => 8, ReuseAddr => 1) or die "listen: $!";
  exit if fork;
  close STDOUT; close STDERR;
  while (my $client = $server->accept) { print $client $ENV{LEG}; close $client }'
check_server() { test "$(cat < /dev/tcp/127.0.0.1/3000)" = "$LEG"; }"#;

/// Uses its server and its processes while the other two legs have theirs.
const OVERLAP: &str = r#"
meet() {
  : > "$SHARED/$1-$LEG"
  until [ "$(ls "$SHARED" | grep -c "^$1-")" = 3 ]; do sleep 0.02; done
}
(exec -a "$SHARED/process-$LEG" sleep 600) > /dev/null 2>&1 &
until pgrep -f "^$SHARED/process-$LEG" > /dev/null; do sleep 0.02; done
meet started
check_server
if pkill -f "^$SHARED/process-[^$LEG]"; then echo "signalled another job"; exit 1; fi
meet checked
pkill -f "^$SHARED/process-$LEG""#;

#[test]
fn parallel_jobs_have_their_own_ports_and_processes_with_pasta() {
    check_parallel_jobs("STEADING_PASTA", "pasta");
}

#[test]
fn parallel_jobs_have_their_own_ports_and_processes_with_slirp4netns() {
    check_parallel_jobs("STEADING_SLIRP4NETNS", "slirp4netns");
}

#[test]
fn jobs_run_one_at_a_time_without_a_network_stack() {
    let Some(laptop) = Laptop::new() else { return };
    // The legs share a network, so each can listen only after the previous one has ended.
    let script = format!("{SERVE}\ncheck_server");
    let output = laptop.run(3, &script, &[]).assert_exit(0).assert_contains("3 succeeded");
    output.assert_contains("one job at a time").assert_contains("slirp4netns");
}

#[test]
fn changes_to_a_toolchain_are_discarded_unless_the_job_uses_the_host_environment() {
    let Some(laptop) = Laptop::new() else { return };
    let toolchain = laptop.path("home/.toolchain");
    let script = format!(
        "cd {}; test \"$(cat version)\" = 1; test ! -e bin/plugin; echo 2 > version; touch bin/plugin",
        toolchain.display()
    );
    let state = || {
        let version = std::fs::read_to_string(toolchain.join("version")).unwrap();
        (version, toolchain.join("bin/plugin").exists())
    };
    laptop.run(2, &script, &[]).assert_exit(0);
    assert_eq!(state(), ("1\n".to_owned(), false));
    laptop.run(1, &script, &["--host-env"]).assert_exit(0);
    assert_eq!(state(), ("2\n".to_owned(), true));
}

fn check_parallel_jobs(variable: &str, name: &str) {
    let Some((program, laptop)) = tool(variable, name).zip(Laptop::new()) else { return };
    symlink(program, laptop.path("programs/bin").join(name)).unwrap();
    laptop.run(3, &format!("{SERVE}{OVERLAP}"), &[]).assert_exit(0).assert_contains("3 succeeded");
}

/// A directory that holds the home directory and the project of an unprivileged user.
struct Laptop(tempfile::TempDir);

impl Laptop {
    /// Reports a skip and returns `None` if the machine cannot run such a test.
    fn new() -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            skip("root", "only root can run a command as another user");
            return None;
        }
        let mut unshare = Command::new("unshare");
        unshare.args(["--user", "--mount", "--net", "true"]).uid(NOBODY).gid(NOBODY);
        if !unshare.current_dir("/").status().is_ok_and(|status| status.success()) {
            skip("namespaces", "users cannot create namespaces");
            return None;
        }
        // Avoid `/tmp`, because jobs have their own.
        let dir = tempfile::Builder::new().prefix("steading-").tempdir_in("/var/lib").unwrap();
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).unwrap();
        let script = format!(
            "mkdir -p home/.toolchain/bin home/project programs/bin shared; touch stead
             echo 1 > home/.toolchain/version; chown -R {NOBODY}:{NOBODY} home shared"
        );
        assert!(
            Command::new("sh").args(["-ec", &script]).current_dir(&dir).status().unwrap().success()
        );
        Some(Self(dir))
    }

    fn path(&self, relative: impl AsRef<Path>) -> PathBuf {
        self.0.path().join(relative)
    }

    /// Runs `script` in each of `legs` matrix jobs, with three slots.
    fn run(&self, legs: usize, script: &str, options: &[&str]) -> CommandOutput {
        let job = serde_json::json!({
            "runs-on": "ubuntu-latest",
            "timeout-minutes": 2,
            "strategy": {"matrix": {"leg": Vec::from_iter(0..legs)}},
            "env": {"LEG": "${{ matrix.leg }}", "SHARED": self.path("shared")},
            "steps": [{"run": script}],
        });
        let workflow = format!("on: push\njobs: {{it: {job}}}");
        std::fs::write(self.path("home/project/ci.yml"), workflow).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "sh", "-ec", START, env!("CARGO_BIN_EXE_stead")]);
        command.args(["run", "home/project/ci.yml", "--source", "home/project", "--verbose"]);
        command.args(["--data-dir", "home/state", "--slots", "3"]).args(options);
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command.env("HOME", self.path("home")).current_dir(&self.0);
        CommandOutput::of(command.output().unwrap())
    }
}
