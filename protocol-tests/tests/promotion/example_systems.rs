//! Deploys the five example systems in `ops/examples` from commit to production on one farm.
//!
//! Set `STEADING_SEEDS=1` to run all of them, or set it to the names of specific examples. The test
//! takes about 15 minutes. It needs a container engine at the default socket, a Python package
//! index, and the tools that the examples' READMEs list.

use std::process::Command;

use serde_json::Value;

use steading_capabilities::skip;

use super::fake_cloud::Cloud;
use super::{Shop, combined_output, example, expect_success};

/// Each example's name, its workflow, and the number of releases that are live in production
/// afterwards.
const SEEDS: [(&str, &str, usize); 5] = [
    ("isectech", "pipeline.yml", 21),
    ("flask-patch", "deliver.yml", 1),
    ("knowledge-hub", "enterprise-ci.yml", 1),
    ("ryha", "deploy-production.yml", 1),
    ("procureflow", "main.yml", 0),
];

#[test]
fn example_seeds_go_from_commit_to_production_on_one_farm() {
    let Ok(asked) = std::env::var("STEADING_SEEDS") else {
        return skip("seeds", "STEADING_SEEDS is not set");
    };
    let shop = Shop::start(3, 0);
    let cloud = Cloud::start(&shop).unwrap();
    let script =
        r#"cp "$KUBECONFIG" new && mv new kubeconfig && while kill -0 $PPID; do sleep 1; done"#;
    let cluster = shop.farm.farm().spawn_as(
        &example("../simulated-cluster"),
        "cluster",
        &["sh", "-c", script],
        false,
    );
    shop.until("the cluster", || shop.path("kubeconfig").exists());
    for name in ["ada", "grace", "linus"] {
        shop.log_in(name);
        shop.stead("root", &format!("person add {name} --cert {name}"));
    }
    for (name, workflow, live) in
        SEEDS.into_iter().filter(|it| asked == "1" || asked.contains(it.0))
    {
        expect_success(Command::new("cp").arg("-r").arg(example(name)).arg(shop.path(name)));
        shop.commit(name, "first");
        let actions = shop.path(&format!("{name}-actions"));
        if example(name).join("actions").exists() {
            expect_success(
                Command::new(example("publish.sh"))
                    .arg(example(name).join("actions"))
                    .arg(&actions),
            );
        }
        // Each example has its own fake actions and therefore needs its own agent.
        let agent = shop.farm.start_agent(
            &format!("{name}-agent"),
            3,
            &[
                "--user",
                "self",
                "--containers",
                "trusted",
                "--actions",
                &format!("*={}", actions.display()),
            ],
        );
        let mut settings = vec![
            format!("environment apply {name}/environments.yml"),
            format!("variable set REGISTRY {}", cloud.registry),
        ];
        settings.extend([
            format!("variable set CLOUD_RUN {}", cloud.run),
            "variable set CHECK_FOR 0s".to_owned(),
        ]);
        settings.extend(
            ["KUBECONFIG", "GCP_SA_KEY", "PULUMI_ACCESS_TOKEN"]
                .map(|it| format!("secret set {it} --from-file kubeconfig")),
        );
        settings.iter().for_each(|it| drop(shop.stead("root", &format!("{it} --project {name}"))));
        let home = if name == "procureflow" {
            format!(" --env HOME={}", shop.path("").display())
        } else {
            String::new()
        };
        let began = std::time::Instant::now();
        let run = shop.stead(
            "ci",
            &format!("submit {name}/.github/workflows/{workflow} --project {name}{home}"),
        );
        let approvals = approve_until_it_ends(&shop, name, &run);
        shop.wait_for_run(&run, true);
        let [dev, staging, production] = ["dev", "staging", "production"].map(|environment| {
            let targets =
                shop.json(&format!("environment show {environment} --project {name}"))["targets"]
                    .take();
            Vec::from_iter(
                targets
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|it| it["history"][0]["digest"].as_str().unwrap().to_owned()),
            )
        });
        assert!(
            production.len() == live
                && dev == production
                && staging == production
                && approvals >= 2,
            "{name}"
        );
        println!(
            "{name}: {approvals} approvals, {:.0?}\n{}",
            began.elapsed(),
            combined_output(&shop.output("root", &format!("environment list --project {name}")))
        );
        agent.terminate();
    }
    let hubs = ["dev", "staging", "production"]
        .map(|it| ["", "-cache", "-db"].map(|part| format!("hub-{it}{part}")));
    Command::new("docker").args(["rm", "--force"]).args(hubs.concat()).output().unwrap();
    cluster.signal(nix::sys::signal::Signal::SIGTERM);
    cluster.finish();
}

/// Approves the project's deployment requests as two approvers until the run finishes. Returns the
/// number of approvals given.
fn approve_until_it_ends(shop: &Shop, project: &str, run: &str) -> usize {
    let (mut watch, mut votes) = (shop.farm.watch(run), 0);
    while watch.is_running() {
        let all = shop.stead("ada", &format!("environment list --json --project {project}"));
        let all = Vec::from_iter(all.lines().map(|it| serde_json::from_str::<Value>(it).unwrap()));
        for request in all.iter().flat_map(|it| it["requests"].as_array().unwrap()) {
            assert_ne!(
                request["job_name"].as_str().unwrap(),
                "",
                "who approves is told of which job"
            );
            let (has, needs) = (
                request["approved_by"].as_array().unwrap().len(),
                request["approvals_needed"].as_u64().unwrap() as usize,
            );
            for who in &["ada", "grace"][has.min(needs)..needs] {
                shop.stead(
                    who,
                    &format!("approve request-{} --yes --project {project}", request["number"]),
                );
                votes += 1;
            }
        }
        std::thread::park_timeout(std::time::Duration::from_secs(1));
    }
    votes
}
