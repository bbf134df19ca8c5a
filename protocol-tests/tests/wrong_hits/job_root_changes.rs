//! Tests cached steps in a job that has modified its private root file system. The steps see the
//! modifications, and a modification causes a miss only if a step uses the modified file.

use steading_capabilities::skip;
use steading_protocol_tests::isolated_machine::{Machine, cached, pipeline};
use steading_protocol_tests::test_farm::Farm;

use crate::STEAD;

#[test]
fn step_misses_only_if_the_job_changed_a_tool_that_it_uses() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt; mkdir -p /opt/sdk/lib; echo host > /opt/sdk/lib/data");
    let step = cached("tool > out.txt || cat /opt/sdk/lib/data > out.txt || echo none > out.txt");
    let run = |change: &str| machine.run("cached", &pipeline(&format!("- run: {change}\n{step}")));
    let first = run("echo");
    assert_eq!((first.step_output.as_str(), first.executed), ("host\n", 1), "{}", first.log);
    for (change, output, hits) in [
        ("echo job > /opt/sdk/lib/data", "job\n", 0),
        ("rm /opt/sdk/lib/data", "none\n", 0),
        ("cd /usr/local/bin; echo echo new > tool; chmod +x tool", "new\n", 0),
        ("echo strict > /etc/toolrc", "host\n", 1),
        ("cd /opt/sdk; mkdir __pycache__; touch __pycache__/a.pyc sdk.log", "host\n", 1),
    ] {
        for hits in [hits, 1] {
            let ran = run(change);
            assert_eq!(
                (ran.step_output.as_str(), ran.hit),
                (output, hits),
                "{change}: {}",
                ran.log
            );
        }
    }
    let replaced = run("rm -r /opt/sdk/lib; mkdir /opt/sdk/lib");
    assert_eq!(replaced.step_output, "none\n", "{}", replaced.log);
}

#[test]
fn step_uses_the_toolchain_that_the_job_selected_or_installed() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh(r#"echo x > src/in.txt; mkdir -p /srv/rustup/toolchains/{one,two} /srv/.cargo/bin
        for it in one two; do echo $it > /srv/rustup/toolchains/$it/version; done
        echo 'default_toolchain = "one"' > /srv/rustup/settings.toml
        echo 'cd ${RUSTUP_HOME-~/.rustup}; cat toolchains/$(cut -d\" -f2 settings.toml)/version' > /srv/.cargo/bin/rustc
        chmod +x /srv/.cargo/bin/rustc
        echo 'export RUSTUP_HOME=/srv/rustup; PATH=/srv/.cargo/bin:$PATH' > start"#);
    let install = "mkdir toolchains/three; echo three > toolchains/three/version;";
    for (first, name, hits) in [
        ("", "one", 0),
        ("", "two", 0),
        ("", "two", 1),
        (install, "three", 0),
        (install, "three", 1),
    ] {
        let steps = format!(
            "- run: cd /srv/rustup; {first} echo 'default_toolchain = \"{name}\"' > settings.toml\n{}",
            cached("rustc > out.txt")
        );
        let ran = machine.run("cached", &pipeline(&steps));
        assert_eq!((ran.step_output.trim(), ran.hit), (name, hits), "{}", ran.log);
    }
}

#[test]
fn cached_step_runs_in_the_disposable_root_of_a_farm_job() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("mkdir /srv/sdk; echo host > /srv/sdk/data");
    let farm = Farm::new(machine.stead());
    let _coordinator = farm.coordinator();
    let endpoint = farm.endpoint();
    let words = ["agent", "--coordinator", &endpoint, "--data-dir", "a", "--slots", "1"];
    let _agent = farm.spawn("a", &words, false);
    let steps = format!(
        "- run: sudo true || echo '= no sudo'
- run: user=$(sudo id -u); echo = $user
  x-steading: {{cache: true}}
- run: kill -0 $$; echo = $(cat /srv/sdk/data || echo hidden)
  x-steading: {{cache: {{tools: [/srv/sdk]}}}}
- run: sudo sh -c 'umask 077; echo installed > /usr/share/package; chown 123:456 /usr/share/package'
  x-steading: {{cache: true}}
- run: echo = $(sudo cat /usr/share/package) $(stat -c '%a %u:%g' /usr/share/package)
- run: |
    sudo sh -c 'mkdir /tools; echo echo job > /tools/tool; chmod 755 /tools /tools/tool'
    echo /tools >> $GITHUB_PATH
{}",
        cached("tool > out.txt")
    );
    let project = farm.project("web", &pipeline(&steps), &[("in.txt", "x")]);
    for (run, hits) in [("run-1", 0), ("run-2", 2)] {
        let (code, summary) = farm.submit(&project).finish();
        let log = farm.stead(&["logs", "--coordinator", &endpoint, run]).stdout;
        let log = String::from_utf8_lossy(&log);
        let output = Vec::from_iter(log.lines().filter_map(|line| line.strip_prefix("= ")));
        if output.first() == Some(&"no sudo") {
            return skip("namespaces", "jobs do not get a disposable root");
        }
        assert_eq!(code, Some(0), "{summary}{log}");
        assert_eq!(output, ["0", "hidden", "installed 600 123:456", "job"], "{log}");
        // `sudo` runs its command outside the step's process tree, so only the other two steps are
        // cached. Calling `kill` does not prevent caching, because the job has no other processes.
        let summary: serde_json::Value = serde_json::from_str(&summary).expect("a summary");
        assert_eq!(summary["cacheable"]["hit"], hits, "{log}");
    }
}
