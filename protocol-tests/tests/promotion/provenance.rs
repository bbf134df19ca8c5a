//! Tests that third-party tools can verify a release's provenance with only the public key.
//!
//! `STEADING_INTOTO` is a directory with the Python packages `securesystemslib[crypto]` and
//! `in-toto-attestation`. `STEADING_COSIGN` and `STEADING_COSIGN2` are the paths of cosign 3 and
//! cosign 2.

use std::path::PathBuf;
use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;
use steading_capabilities::skip;
use steading_protocol_tests::test_farm::wait_for;

use super::fake_cloud::Cloud;
use super::{BUILD, DEPLOY, Shop, combined_output, expect_success, program};

/// Writes the farm's public key to `farm.pem`, and an unrelated public key to `other.pem`.
fn keys(shop: &Shop) {
    shop.write("farm.pem", &shop.stead("ci", "keys export"));
    shop.write("other.pem", &rcgen::KeyPair::generate().unwrap().public_key_pem());
}

/// Returns the installed cosign versions. The two versions read attestations from different
/// registry tags, and each is paired with the tag suffix that only the other version reads.
fn cosigns() -> impl Iterator<Item = (PathBuf, &'static str)> {
    [("STEADING_COSIGN", "cosign", ".att"), ("STEADING_COSIGN2", "cosign2", "")]
        .into_iter()
        .filter_map(|it| Some((program(it.0, it.1)?, it.2)))
}

/// Runs a verifier and returns its output if verification fails. `HTTPS_PROXY` points at a closed
/// port, so the verifier can reach only loopback.
fn refusal(shop: &Shop, program: impl Into<PathBuf>, words: &str) -> Option<String> {
    let mut command = Command::new(program.into());
    command
        .args(words.split(' '))
        .current_dir(shop.path(""))
        .env("HOME", shop.path(""))
        .env("HTTPS_PROXY", "http://127.0.0.1:1");
    let out = command
        .envs(std::env::var_os("STEADING_INTOTO").map(|it| ("PYTHONPATH", it)))
        .output()
        .unwrap();
    (!out.status.success()).then(|| combined_output(&out))
}

#[test]
fn a_release_outlives_its_run_and_collections() {
    let mut shop = Shop::start(1, 1);
    shop.write(
        "config.json",
        r#"{"data_dir": "x", "finished_runs_kept": 1, "finished_run_grace_ms": 0}"#,
    );
    shop.farm.restart_with(&["--config", "config.json"]);
    shop.write("source/.github/workflows/build.yml", BUILD);
    let [first, _] = ["v1", "v2"].map(|it| shop.release(it));
    wait_for("its run to be retired", || !shop.stead("root", "runs").contains("run-1"));
    crate::cache::farm_wide::garbage_collection::collect(&shop.farm);
    shop.stead("ci", &format!("release get {first} --dir got"));
    shop.stead("ci", "verify got/shop");
    assert_eq!(shop.read("got/shop/version"), "v1");
}

#[test]
fn a_file_is_verified_by_others_and_refused_with_a_changed_byte_or_another_key() {
    let shop = Shop::start(1, 1);
    shop.write("source/.github/workflows/build.yml", BUILD);
    shop.release("v1");
    shop.stead("ci", "release get shop --dir got");
    keys(&shop);
    let mut envelope: Value = serde_json::from_str(&shop.read("got/shop.intoto.jsonl")).unwrap();
    let statement =
        String::from_utf8(BASE64_STANDARD.decode(envelope["payload"].as_str().unwrap()).unwrap())
            .unwrap();
    envelope["payload"] =
        BASE64_STANDARD.encode(statement.replace("heads/main", "heads/maim")).into();
    shop.write("changed.jsonl", &envelope.to_string());
    shop.write("changed", "v2");
    shop.write("verify.py", include_str!("verify.py"));

    let cosign = "verify-blob-attestation --key KEY --signature ENVELOPE --insecure-ignore-tlog --type slsaprovenance1 FILE";
    let mut judges = Vec::from_iter(cosigns().map(|it| (it.0, cosign)));
    judges.push((
        shop.farm.farm().program().to_owned(),
        "verify --key KEY --provenance ENVELOPE FILE",
    ));
    match std::env::var_os("STEADING_INTOTO") {
        Some(_) => judges.push(("python3".into(), "verify.py KEY ENVELOPE FILE")),
        None => skip("in-toto", "STEADING_INTOTO is not set"),
    }
    let (envelope, file) = ("got/shop.intoto.jsonl", "got/shop/version");
    for (program, words) in judges {
        let judge = |key, envelope, file| {
            words.replace("KEY", key).replace("ENVELOPE", envelope).replace("FILE", file)
        };
        assert_eq!(refusal(&shop, &program, &judge("farm.pem", envelope, file)), None);
        let mut wrong = vec![
            judge("other.pem", envelope, file),
            judge("farm.pem", "changed.jsonl", file),
            judge("farm.pem", envelope, "changed"),
        ];
        wrong.extend(
            (words == cosign)
                .then(|| judge("farm.pem", envelope, file).replace("slsaprovenance1", "spdxjson")),
        );
        for words in wrong {
            let said = refusal(&shop, &program, &words)
                .unwrap_or_else(|| panic!("{program:?} takes {words}"));
            println!("{}: {}", program.display(), said.lines().last().unwrap());
        }
    }
}

#[test]
fn the_exported_key_accepts_only_trusted_releases_of_its_own_project() {
    let shop = Shop::start(1, 1);
    shop.write("source/.github/workflows/build.yml", BUILD);
    shop.release("v1");
    shop.stead("ci", "release get shop --dir trusted");
    shop.stead("root", "submit --wait source/.github/workflows/build.yml");
    shop.stead("ci", "release get release-2 --dir branch");
    shop.stead("root", "project add other");
    shop.stead("ci", "submit --wait source/.github/workflows/build.yml --project other");
    shop.stead("ci", "release get shop --project other --dir other");
    let accepted = |options: &str| {
        shop.write("key.pem", &shop.stead("ci", &format!("keys export{options}")));
        let accepts = |dir: &&str| {
            let (envelope, file) =
                (format!("{dir}/shop.intoto.jsonl"), format!("{dir}/shop/version"));
            let words = format!("verify --untrusted --key key.pem --provenance {envelope} {file}");
            let accepts = refusal(&shop, shop.farm.farm().program(), &words).is_none();
            let words = format!(
                "verify-blob-attestation --key key.pem --insecure-ignore-tlog --type slsaprovenance1 --signature {envelope} {file}"
            );
            for (cosign, _) in cosigns().filter(|_| options.is_empty()) {
                assert_eq!(refusal(&shop, cosign, &words).is_none(), accepts, "{words}");
            }
            accepts
        };
        Vec::from_iter(["trusted", "branch", "other"].into_iter().filter(accepts))
    };
    assert_eq!(accepted(""), ["trusted"]);
    assert_eq!(accepted(" --untrusted"), ["branch"]);
    assert_eq!(accepted(" --project other"), ["other"]);
    assert_eq!(accepted(" --shared"), [""; 0]);
    shop.refused("ci", "verify other/shop", "using the keys of project `default`");
    shop.stead("ci", "verify other/shop --project other");
}

#[test]
fn old_signatures_stay_good_and_a_stolen_key_vouches_only_for_what_the_farm_knew_before() {
    let shop = Shop::start(1, 1);
    shop.write("source/.github/workflows/build.yml", BUILD);
    shop.release("v1");
    shop.stead("ci", "release get shop --dir v1");
    shop.stead("root", "keys rotate --releases");
    keys(&shop);
    shop.stead("ci", "verify v1/shop/version --key farm.pem --ref main");
    shop.refused(
        "ci",
        "verify v1/shop/version --ref release/*",
        "built from a different ref: refs/heads/main",
    );
    shop.stead("root", "keys rotate --stolen-since 1h");
    shop.refused("ci", "verify v1/shop/version", "the signing key is marked as stolen");
    keys(&shop);
    shop.refused("ci", "verify v1/shop/version --key farm.pem", "verification failed");
    shop.stead("ci", "release get shop --dir anew");
    shop.stead("ci", "verify anew/shop --key farm.pem");

    shop.stead("root", "submit --wait source/.github/workflows/build.yml");
    shop.stead("ci", "release get release-2 --dir own");
    shop.refused("ci", "verify own/shop", "not built by a trusted run");
    shop.write("source/.github/workflows/two.yml", &BUILD.replace("path: version", "path: two"));
    ["a", "b"].iter().for_each(|it| shop.write(&format!("source/two/{it}"), it));
    shop.commit("source", "two");
    shop.stead("ci", "submit --wait source/.github/workflows/two.yml");
    shop.stead("ci", "release get shop --dir two");
    shop.stead("ci", "verify two/shop");
    std::fs::remove_file(shop.path("two/shop/b")).unwrap();
    shop.refused("ci", "verify two/shop", "only part of the release");
    let part = "submit --wait source/.github/workflows/build.yml --job build";
    shop.refused("ci", part, "a partial run cannot create a release");
    shop.write("source/version", "not committed");
    shop.refused("ci", "submit --wait source/.github/workflows/build.yml", "commit");
}

#[test]
fn image_has_both_attestation_formats_and_rollout_requires_a_rollback_image() {
    let shop = Shop::start(1, 1);
    let Some(cloud) = Cloud::start(&shop) else { return };
    shop.write(
        "source/.github/workflows/deploy.yml",
        &format!("{DEPLOY}\n      - {{uses: steading/rollout, with: {{shift: 'true'}}}}"),
    );
    shop.environments(&["live"], "deploy.yml");
    let (old, new) = (cloud.release(&shop, "v1"), cloud.release(&shop, "v2"));
    keys(&shop);
    for (cosign, other) in cosigns() {
        let words = format!(
            "verify-attestation --allow-http-registry --key farm.pem --insecure-ignore-tlog --type slsaprovenance1 {}/shop@{new}",
            cloud.registry
        );
        assert_eq!(refusal(&shop, &cosign, &words), None);
        for wrong in
            [words.replace("farm.pem", "other.pem"), words.replace("slsaprovenance1", "spdxjson")]
        {
            assert!(refusal(&shop, &cosign, &wrong).is_some(), "{cosign:?} takes {wrong}");
        }
        // Each cosign version must succeed when only its own attestation format is present.
        let digest = cloud.release(&shop, &format!("for-one{other}"));
        cloud.remove(&format!("{}{other}", digest.replace(':', "-")));
        assert_eq!(refusal(&shop, &cosign, &words.replace(&new, &digest)), None);
    }

    shop.stead("ci", &format!("promote {old} live --wait"));
    cloud.remove(&old);
    let why = format!("the rollback image `{}/shop@{old}` is no longer in", cloud.registry);
    shop.refused("ci", &format!("promote {new} live --wait"), &why);
    assert_eq!(shop.live_state("live"), (old, "stopped".to_owned()));
}

#[test]
fn no_file_of_a_releases_source_stands_in_for_a_workflow_of_another_repository() {
    const SHARED: &str = "acme/library/.github/workflows/shared.yml";
    let shop = Shop::start(1, 1);
    let says = |who: &str| {
        format!("on: workflow_call\njobs: {{it: {{runs-on: host, steps: [run: echo I am {who}]}}}}")
    };
    shop.write(&format!("forge/{SHARED}"), &says("theirs"));
    shop.commit("forge/acme/library", "shared");
    shop.write(&format!("source/{SHARED}@main"), &says("the source"));
    for (name, text) in [("build.yml", BUILD), ("deploy.yml", DEPLOY)] {
        let calling = format!("{text}\n  shared: {{uses: {SHARED}@main}}");
        shop.write(&format!("source/.github/workflows/{name}"), &calling);
    }
    shop.write("source/version", "v1");
    shop.commit("source", "v1");
    let instead = format!("url.{}/.insteadOf", shop.path("forge").display());
    let mut submit = shop.farm.command(&["submit", "--wait", "source/.github/workflows/build.yml"]);
    submit.env("GIT_CONFIG_COUNT", "1").env("GIT_CONFIG_KEY_0", instead);
    expect_success(submit.env("GIT_CONFIG_VALUE_0", "https://github.com/"));
    shop.environments(&["staging"], "deploy.yml");
    let log = shop.wait_for_run(&shop.start_deployment("ci", "promote shop staging"), true);
    assert!(log.contains("| I am theirs"), "{log}");
}
