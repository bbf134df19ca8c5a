//! Tests the report that `stead doctor` prints about the machine.

use crate::support::TestDir;

#[test]
fn doctor_lists_found_tools_and_fixes_for_missing_tools() {
    let place = TestDir::empty();
    let tools = place.path().join("tools");
    std::fs::create_dir(&tools).unwrap();
    let git = which("git");
    std::os::unix::fs::symlink(git, tools.join("git")).unwrap();
    let mut doctor = place.stead(&["doctor"]);
    let said = crate::support::CommandOutput::of(doctor.env("PATH", &tools).output().unwrap())
        .assert_exit(0);
    let said = said
        .assert_contains("found    git ")
        .assert_contains("missing  node ")
        .assert_contains("fix: install Node.js");
    let said = said.assert_contains("missing  docker ").assert_contains("steps that run `docker`");
    assert!(said.err.is_empty(), "{said}");
    let json = place.run(&["doctor", "--json"]).assert_exit(0).json();
    let findings = json["findings"].as_array().unwrap();
    for finding in findings {
        let is_found = finding["found"].is_string();
        assert!(is_found != finding["missing"]["remedy"].is_string(), "{finding}");
    }
    let names = Vec::from_iter(findings.iter().map(|it| it["name"].as_str().unwrap()));
    assert_eq!(
        names.join(", "),
        "git, node, docker, podman, isolation, control groups, memory limits, job processes, \
         job network, metadata guard, disposable root"
    );
}

#[test]
fn doctor_finds_all_isolation_as_root() {
    if !nix::unistd::geteuid().is_root() {
        return steading_capabilities::skip("root", "a disposable root requires root");
    }
    let report = TestDir::empty().run(&["doctor"]).assert_exit(0);
    for found in ["job processes", "job network     veth", "metadata guard", "disposable root"] {
        assert!(report.out.contains(&format!("found    {found}")), "{found}: {report}");
    }
}

fn which(program: &str) -> std::path::PathBuf {
    let path = std::env::var_os("PATH").unwrap();
    let mut all = std::env::split_paths(&path).map(|folder| folder.join(program));
    all.find(|file| file.is_file()).unwrap()
}
