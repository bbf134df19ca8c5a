//! Tests cached steps of a job that changed its own copy of the system. The sandbox has the host's
//! files, so the steps must run uncached.

use steading_capabilities::skip;
use steading_protocol_tests::isolated_machine::{Machine, cached, pipeline};
use steading_protocol_tests::test_farm::Farm;

use crate::STEAD;

#[test]
fn step_runs_uncached_only_if_the_job_changed_its_tools() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt; mkdir -p /opt/sdk/lib; echo host > /opt/sdk/lib/data");
    let step = cached("tool > out.txt || cat /opt/sdk/lib/data > out.txt || echo none > out.txt");
    let run = |change: &str| machine.run("cached", &pipeline(&format!("- run: {change}\n{step}")));
    let first = run("echo");
    assert_eq!((first.step_output.as_str(), first.executed), ("host\n", 1), "{}", first.log);
    for (change, output, path) in [
        ("echo job > /opt/sdk/lib/data", "job\n", "/opt/sdk/lib/data"),
        ("rm /opt/sdk/lib/data", "none\n", "/opt/sdk/lib/data"),
        ("rm -r /opt/sdk/lib; mkdir /opt/sdk/lib", "none\n", "/opt/sdk/lib"),
        ("cd /usr/local/bin; echo echo new > tool; chmod +x tool", "new\n", "/usr/local/bin/tool"),
        ("echo strict > /etc/toolrc", "host\n", "/etc/toolrc"),
    ] {
        let ran = run(change);
        assert_eq!((ran.step_output.as_str(), ran.hit), (output, 0), "{change}: {}", ran.log);
        let reason = format!("not cached: the job changed `{path}`");
        assert!(ran.log.contains(&reason), "{change}: {}", ran.log);
    }
    let last = run("cd /opt/sdk; mkdir __pycache__; touch __pycache__/a.pyc sdk.log");
    assert_eq!((last.step_output.as_str(), last.hit), ("host\n", 1), "{}", last.log);
}

#[test]
fn rustup_default_is_cached_and_a_new_toolchain_is_not() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh(r#"echo x > src/in.txt; mkdir -p /srv/rustup/toolchains/{one,two} /srv/.cargo/bin
        for it in one two; do echo $it > /srv/rustup/toolchains/$it/version; done
        echo 'default_toolchain = "one"' > /srv/rustup/settings.toml
        echo 'cd ${RUSTUP_HOME-~/.rustup}; cat toolchains/$(cut -d\" -f2 settings.toml)/version' > /srv/.cargo/bin/rustc
        chmod +x /srv/.cargo/bin/rustc
        echo 'export RUSTUP_HOME=/srv/rustup; PATH=/srv/.cargo/bin:$PATH' > start"#);
    let install = "mkdir toolchains/three; echo three > toolchains/three/version;";
    for (first, name, hits) in
        [("", "one", 0), ("", "two", 0), ("", "two", 1), (install, "three", 0)]
    {
        let steps = format!(
            "- run: cd /srv/rustup; {first} echo 'default_toolchain = \"{name}\"' > settings.toml\n{}",
            cached("rustc > out.txt")
        );
        let ran = machine.run("cached", &pipeline(&steps));
        assert_eq!((ran.step_output.trim(), ran.hit), (name, hits), "{}", ran.log);
    }
}

#[test]
fn sandbox_follows_the_disposable_root_of_a_farm_job() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("mkdir /srv/sdk; echo host > /srv/sdk/data");
    let farm = Farm::new(machine.stead());
    let _coordinator = farm.coordinator();
    let endpoint = farm.endpoint();
    let words = ["agent", "--coordinator", &endpoint, "--data-dir", "a", "--slots", "1"];
    let _agent = farm.spawn("a", &words, false);
    let steps = format!(
        "- run: sudo true || echo '= no sudo'
{}
- run: user=$(sudo id -u); echo = $user
  x-steading: {{cache: true}}
- run: cat /srv/sdk/data | sed 's/^/= /'
  continue-on-error: true
  x-steading: {{cache: {{tools: [/srv/sdk]}}}}
- run: |
    sudo sh -c 'mkdir /tools; echo echo job > /tools/tool; chmod 755 /tools /tools/tool'
    echo /tools >> $GITHUB_PATH
{}",
        cached("[ -d /steading ] && echo sandbox > out.txt"),
        cached("tool > out.txt")
    );
    let project = farm.project("run-1", &pipeline(&steps), &[("in.txt", "x")]);
    let (code, text) = farm.submit(&project).finish();
    let log = farm.stead(&["logs", "--coordinator", &endpoint, "run-1"]).stdout;
    let log = String::from_utf8_lossy(&log);
    let output = Vec::from_iter(log.lines().filter_map(|line| line.strip_prefix("= ")));
    if output.first() == Some(&"no sudo") {
        return skip("namespaces", "jobs do not get a disposable root");
    }
    assert_eq!(code, Some(0), "{text}{log}");
    assert_eq!(output, ["sandbox", "0", "job"], "{log}");
    assert!(log.contains("cannot access `/srv/sdk` in `cache.tools`"), "{log}");
    assert!(log.contains("not cached: `/tools` exists only in this job's file system"), "{log}");
}
