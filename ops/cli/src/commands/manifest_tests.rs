//! Tests that the Kubernetes manifests and systemd units in `ops` pass valid arguments to `stead`.

use clap::Parser as _;

use super::Cli;

#[test]
fn manifests_and_systemd_units_use_valid_arguments() {
    let read = |path: &str| {
        let path = format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"));
        std::fs::read_to_string(path).unwrap()
    };
    let of_pods = |path: &str| {
        let text = read(path);
        let args = text.lines().map(str::trim);
        let args =
            args.filter_map(|line| line.strip_prefix("- --").or(line.strip_prefix("value: --")));
        args.map(|arg| format!("--{arg}")).collect::<Vec<_>>()
    };
    let of_unit = |path: &str, more: &str| {
        let text = read(path).replace("$ARGUMENTS", more);
        let start = text.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
        start.split(' ').skip(2).map(str::to_owned).collect::<Vec<_>>()
    };
    let base = of_pods("kubernetes/base/coordinators.yaml");
    for (verb, args) in [
        ("coordinator", [base.clone(), of_pods("kubernetes/gke/coordinators.yaml")].concat()),
        ("coordinator", base),
        ("agent", of_pods("kubernetes/agents/pool/template.yaml")),
        (
            "coordinator",
            of_unit("systemd/steading-coordinator.service", "--listen https://10.0.0.2:7000"),
        ),
        ("agent", of_unit("systemd/steading-agent.service", "--coordinator https://10.0.0.1:7000")),
    ] {
        assert!(args.len() >= 4, "{verb}: {args:?}");
        let all = ["stead", verb].map(str::to_owned).into_iter().chain(args);
        let read = Cli::try_parse_from(all);
        assert!(read.is_ok(), "{verb}: {}", read.err().unwrap());
    }
}
