//! Tests the report that `stead doctor` prints about the machine.

use crate::support::Place;

#[test]
fn it_says_what_a_machine_has_and_how_to_get_the_rest() {
    let place = Place::empty();
    let tools = place.path().join("tools");
    std::fs::create_dir(&tools).unwrap();
    let git = which("git");
    std::os::unix::fs::symlink(git, tools.join("git")).unwrap();
    let mut doctor = place.stead(&["doctor"]);
    let said = crate::support::Said::of(doctor.env("PATH", &tools).output().unwrap()).ended(0);
    let said = said.said("found    git ").said("missing  node ").said("fix: install Node.js");
    let said = said.said("missing  docker ").said("steps that run `docker`");
    assert!(said.err.is_empty(), "{said}");
    let json = place.run(&["doctor", "--json"]).ended(0).json();
    let findings = json["findings"].as_array().unwrap();
    for finding in findings {
        let is_found = finding["found"].is_string();
        assert!(is_found != finding["missing"]["remedy"].is_string(), "{finding}");
    }
    assert_eq!(findings.len(), 6);
}

fn which(program: &str) -> std::path::PathBuf {
    let path = std::env::var_os("PATH").unwrap();
    let mut all = std::env::split_paths(&path).map(|folder| folder.join(program));
    all.find(|file| file.is_file()).unwrap()
}
