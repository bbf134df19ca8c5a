//! Tests checkouts that use `ssh-key`. The real OpenSSH tools parse the options, the key and the
//! known hosts, and a local directory stands in for the server.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use steading_capabilities::skip;

use crate::checkout::{add_submodule, commit, git, pipeline, repository};
use crate::support::{CommandOutput, TestDir, job_visible_dir};

/// A wrapper that shadows `ssh` on `PATH`. Its last two arguments are `USER@HOST` and the remote
/// command.
const SSH: &str = r#"#!/bin/bash
here=$(dirname "$0") && PATH=${PATH#*"$here":}
[[ " $* " != *" -G "* ]] || exec ssh "$@"
told=$(ssh -G "${@:1:$#-1}") || exit 255
of() { sed -n "s/^$1 //p" <<<"$told"; }
knows() { for file in $(of userknownhostsfile); do ssh-keygen -qF "$(of hostname)" -f "$file" && return; done; } &>/dev/null
[ "$(of stricthostkeychecking)" = true ] && knows || { echo 'Host key verification failed.' >&2; exit 255; }
key=$(ssh-keygen -yf "$(of identityfile | head -1)" 2>/dev/null </dev/null)
[ "$key" = "$(cat "$here/key.pub")" ] || { echo 'Permission denied (publickey).' >&2; exit 255; }
cd "$here/$(of user)@$(of hostname)" && exec sh -c "${!#}"
"#;

#[test]
fn a_job_pushes_by_the_key_of_its_checkout_and_by_no_key_that_was_not_to_stay() {
    let Some(server) = Server::start() else { return };
    let place = repository();
    git(&place, &["remote", "add", "origin", "https://github.com/o/r"]);
    let bare = server.serve("git@github.com/o/r.git", &place);
    let steps = "- {uses: actions/checkout@v6, with: {ssh-key: '${{ secrets.KEY }}', fetch-depth: 0}}
         - run: git remote get-url origin && git push origin HEAD:refs/heads/pushed
         - run: \"! grep -r 'PRIVATE KEY' . $RUNNER_TEMP --exclude=ci.yml\"
         - run: grep -rl 'PRIVATE KEY' \"$(dirname $GITHUB_EVENT_PATH)\"/git-*
         - run: mkdir $RUNNER_TEMP/moved && cp -r .git $RUNNER_TEMP/moved
         - {uses: actions/checkout@v6, with: {ssh-key: another}}
         - run: git -C $RUNNER_TEMP/moved fetch && ! git fetch
         - {uses: actions/checkout@v6, with: {persist-credentials: false}}
         - run: \"! grep -rl 'PRIVATE KE[Y]' $(dirname $GITHUB_EVENT_PATH) && ! git config core.sshCommand\"";
    place.write(".gitignore", "ci.yml\n");
    commit(&place, "without its pipeline");
    server.run(&place, steps).assert_exit(0).assert_contains("| git@github.com:o/r.git\n");
    assert_eq!(
        git(&place, &["-C", &bare, "rev-parse", "pushed"]),
        git(&place, &["rev-parse", "HEAD"])
    );
}

#[test]
fn another_repository_and_its_submodule_come_by_ssh_from_a_server_that_is_known() {
    let Some(server) = Server::start() else { return };
    let (place, library, part) = (repository(), repository(), repository());
    add_submodule(&library, &part, "part");
    let url = "git@forge.example:o/part.git";
    git(&library, &["config", "--file=.gitmodules", "submodule.part.url", url]);
    commit(&library, "at the forge");
    server.serve("me@forge.example/o/library.git", &library);
    server.serve("git@forge.example/o/part.git", &part);
    let with = "repository: o/library, github-server-url: 'https://forge.example:8443', ssh-user: me, \
                ssh-key: '${{ secrets.KEY }}', token: unused, submodules: true";
    let known = format!("ssh-known-hosts: forge.example {}", server.read("key.pub").trim());
    let steps = format!(
        "- {{uses: actions/checkout@v6, with: {{{with}, {known}}}}}
         - run: test -e part/a && git fetch && git -C part fetch
         - {{uses: actions/checkout@v6, with: {{{with}, {known}, persist-credentials: false, clean: false}}}}
         - run: test -e part/a && ! git config core.sshCommand && ! git -C part fetch && ! grep -rl 'PRIVATE KE[Y]' \"$(dirname $GITHUB_EVENT_PATH)\"
         - {{uses: actions/checkout@v6, with: {{{with}}}, name: Unknown}}"
    );
    let said = server.run(&place, &steps).assert_exit(1).assert_contains("Unknown: git ls-remote");
    said.assert_contains("Host key verification failed").assert_contains("`ssh-known-hosts`");
}

struct Server(tempfile::TempDir);

impl Server {
    fn start() -> Option<Self> {
        let folder = job_visible_dir();
        let mut keygen = Command::new("ssh-keygen");
        keygen.args(["-q", "-t", "ed25519", "-N", "", "-C", "deploy", "-f", "key"]);
        if !keygen.current_dir(&folder).status().is_ok_and(|it| it.success()) {
            skip("ssh", "OpenSSH is not installed");
            return None;
        }
        let ssh = folder.path().join("ssh");
        std::fs::write(&ssh, SSH).unwrap();
        std::fs::set_permissions(ssh, std::fs::Permissions::from_mode(0o755)).unwrap();
        Some(Self(folder))
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    /// Publishes a bare clone of `repository` on the fake server and returns the clone's path.
    fn serve(&self, at: &str, repository: &TestDir) -> String {
        let bare = self.0.path().join(at).display().to_string();
        git(repository, &["clone", "--quiet", "--bare", ".", &bare]);
        bare
    }

    fn run(&self, place: &TestDir, steps: &str) -> CommandOutput {
        let first = format!("- run: echo {} >>$GITHUB_PATH", self.0.path().display());
        place.write("ci.yml", pipeline(&format!("{first}\n{steps}")));
        let mut run = place.stead(&["run", "ci.yml", "--verbose", "--secret", "KEY"]);
        CommandOutput::of(run.env("KEY", self.read("key")).output().unwrap())
    }
}
