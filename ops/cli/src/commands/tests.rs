//! Tests for argument parsing, help text and usage hints.

use clap::CommandFactory;

use super::*;

#[test]
fn the_command_line_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn subcommand_help_starts_with_its_top_level_description() {
    let (listed, mut built) = (Cli::command(), Cli::command());
    built.build();
    for (listed, built) in listed.get_subcommands().zip(built.get_subcommands()) {
        assert_eq!(listed.get_about(), built.get_about(), "a doc comment on a struct of options?");
        assert_eq!(listed.get_arguments().count(), 0, "every start builds those of {listed}");
    }
}

#[test]
fn only_known_subcommands_lack_the_json_option() {
    fn without(verb: &Command, above: &str) -> Vec<String> {
        let name = format!("{above} {}", verb.get_name());
        let below = Vec::from_iter(verb.get_subcommands().filter(|it| it.get_name() != "help"));
        let has = verb.get_arguments().any(|it| it.get_long() == Some("json"));
        let lacks = (below.is_empty() && !has).then(|| name.clone());
        below.into_iter().flat_map(|it| without(it, &name)).chain(lacks).collect()
    }
    let mut all = Cli::command();
    all.build();
    let without = without(&all, "").concat().replace(" stead", "");
    assert_eq!(without, " expr coordinator logs audit door dev completions man");
}

#[test]
fn valid_command_lines_parse_and_invalid_ones_fail() {
    let valid = [
        "run",
        "run .",
        "run ci.yml --source . --event push --secret A=1 --env B=2 --json --slots 3",
        "run --data-dir /tmp/x --labels gpu,big",
        "lint",
        "lint a.yml b.yml",
        "expr --contexts c.json -1",
        "expr 1",
        "doctor --json",
        "backup f --include-keys --coordinator unix:/s",
        "restore f --data-dir d --object-store gs://b/p --keys k",
        "recover --data-dir d --show",
        "recover --data-dir d --i-accept-data-loss",
        "coordinator --data-dir d --listen unix:/tmp/s --listen 127.0.0.1:1 --insecure-loopback",
        "coordinator --data-dir d --listen unix:s --advertise unix:/s --join unix:/a,unix:/b",
        "coordinator --config f --listen unix:s",
        "coordinator --config f --data-dir d --listen unix:s",
        "agent --coordinator unix:/s --data-dir d --name n --slots 2 --labels a,b --pool p --user self",
        "agent --coordinator unix:/s --data-dir d --user per-slot",
        "agent --coordinator unix:/a,unix:/b --data-dir d --spot --zone z --gce",
        "agent drain a1 --coordinator unix:/s --deadline 30m --monitor",
        "agent drain a1 --force",
        "agent cordon a1",
        "agent uncordon a1 --context c.json",
        "agent remove a1",
        "agents --json",
        "submit ci.yml --coordinator unix:/s --wait --ref R --sha S --event push --event-payload e.json --input K=V --artifacts out --json",
        "watch run-1",
        "logs 1 test --step 2 --follow",
        "submit --context farm.json",
        "watch run-1 --coordinator unix:/a,unix:/b",
        "runs --json -n 5",
        "cancel run-1 --reason because",
        "token create --role client --uses 3 --ttl 1h --coordinator unix:/s",
        "token list --json",
        "token revoke 7f3a",
        "login --token t --coordinator https://h:1 --name ada --context c.json",
        "deny spiffe://c/agent/a --reason lost",
        "allow serial:7f",
        "agent --join t --coordinator https://h:1 --data-dir d",
        "artifacts get run-1 dist --dir out",
        "dev",
        "dev --coordinators 3 --agents 4 --dir d --slots 1",
        "cluster status --json",
        "cluster add",
        "cluster remove 3 --force",
        "cluster transfer",
        "cluster transfer 2 --coordinator unix:/s",
    ];
    for line in valid {
        if let Err(error) = parse(line) {
            panic!("`stead {line}` should parse: {error}");
        }
    }
    let invalid = [
        "",
        "sprint",
        "run a.yml b.yml",
        "run --slots 0",
        "run --event",
        "expr",
        "coordinator --data-dir d",
        "coordinator --listen unix:s",
        "agent --coordinator unix:/s",
        "agent drain",
        "agent drain a1 --force --deadline 1h",
        "submit --coordinator unix:/s --artifacts out",
        "logs 1 test --step 0",
        "runs -n 0",
        "dev --coordinators 0",
        "token create --uses 0",
        "token create --role root",
        "artifacts get 1",
        "cluster",
        "cluster remove",
        "cluster remove x",
    ];
    for line in invalid {
        assert!(parse(line).is_err(), "`stead {line}` should be refused");
    }
}

#[test]
fn usage_errors_suggest_a_fix() {
    for (verb, rest, want) in [
        ("submit", "--slots 2", "`--slots` applies only to `stead run`"),
        ("submit", "--jsno", "--json"),
        ("run", "--secret-file .secrets", "`--secret NAME` for each"),
        ("run", "--wait", "always waits"),
        ("run", "-n", "use `stead lint` to check"),
        ("agent", "list", "to list agents, run `stead agents`"),
        ("explain", "2 --project web", "omit `--project`"),
        ("runs", "ls", "to list runs, run `stead runs`"),
        ("token", "add", "`stead token` are: create, list"),
        ("agent", "--data-dir d --cache-listen 7001", "as 0.0.0.0:7001"),
    ] {
        let hinted = add_usage_hints(parse(&format!("{verb} {rest}")).unwrap_err(), verb.as_ref());
        assert!(hinted.to_string().contains(want), "{hinted}");
    }
    let tips =
        |verb: &str| add_usage_hints(parse(&format!("{verb} -l")).unwrap_err(), verb.as_ref());
    assert_eq!(["run", "search"].map(|it| tips(it).to_string().contains("'-- -l'")), [false, true]);
}

fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(std::iter::once("stead").chain(line.split_whitespace()))
}
