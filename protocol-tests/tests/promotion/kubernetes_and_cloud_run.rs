//! Tests the built-in traffic shifters: Kubernetes against a real control plane with simulated
//! nodes, and Cloud Run against a fake server.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::fake_cloud::Cloud;
use super::{DEPLOY, Shop};
use crate::events::load_balancer::fetch;
use crate::pools::ControlPlane;

const CLOUD_RUN: &str = r#"
      - uses: steading/rollout
        env: {CLOUDSDK_API_ENDPOINT_OVERRIDES_RUN: ROOT, CLOUDSDK_AUTH_ACCESS_TOKEN: any}
        with:
          {shift: steading/cloud-run, project: p, region: r, steps: 10 100, adopt: true, for: 0s, every: 50ms,
           check: 'python3 -c "import urllib.request as it; it.urlopen(''ROOT/at/p/new---shop/'')"'}"#;

#[test]
fn cloud_run_gets_a_revision_for_each_release_and_traffic_by_revision() {
    let shop = Shop::start(1, 1);
    let Some(cloud) = Cloud::start(&shop) else { return };
    shop.write(
        "source/.github/workflows/deploy.yml",
        &format!("{DEPLOY}{}", CLOUD_RUN.replace("ROOT", &cloud.run)),
    );
    shop.environments(&["live"], "deploy.yml");
    let [v1, v2, bad] = ["v1", "v2", "bad"].map(|it| cloud.release(&shop, it));
    let service =
        json!({"template": {"containers": [{"image": format!("{}/shop@{v1}", cloud.registry)}]}});
    fetch(
        &cloud.run,
        "POST /v2/projects/p/locations/r/services?serviceId=shop",
        &[("authorization", "Bearer any")],
        service.to_string(),
    );
    let serves = || {
        let mut all: BTreeMap<String, u32> = BTreeMap::new();
        (0..10).for_each(|_| {
            *all.entry(fetch(&cloud.run, "GET /at/p/shop/", &[], "").into_body()).or_default() += 1
        });
        json!(all)
    };
    // The rollout starts from a revision that Steading did not create, and rolls back to that
    // revision.
    shop.refused("ci", &format!("promote {bad} live --wait"), "2 probes in a row failed at 10%");
    assert_eq!(serves(), json!({"v1": 10}));
    for (words, version) in [
        (format!("promote {v1} live"), "v1"),
        (format!("promote {v2} live"), "v2"),
        ("rollback live".to_owned(), "v1"),
    ] {
        shop.stead("ci", &format!("{words} --wait"));
        assert_eq!(serves(), json!({version: 10}), "{words}");
    }
}

const KUBERNETES: &str = r#"
      - run: PROGRAMS/kubectl --kubeconfig DIR/kubeconfig -n ${{ inputs.environment }} apply -f service.json
      - uses: steading/rollout
        env: {KUBECONFIG: DIR/kubeconfig, PATH: 'PROGRAMS:/usr/bin:/bin'}
        with:
          shift: steading/kubernetes
          manifest: deployment.json
          namespace: ${{ inputs.environment }}
          route: ${{ inputs.environment == 'canary' && 'shop' || '' }}
          steps: ${{ inputs.environment == 'canary' && '25 100' || '0 100' }}
          for: 0s
          every: 50ms
          check: test $(cat version) != bad || { kubectl get httproutes --all-namespaces --output json >> DIR/seen; false; }"#;

const BUILD: &str = "
on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - {id: it, run: 'echo sum=$(sha256sum version | cut -c-64) >> $GITHUB_OUTPUT'}
      - uses: steading/release
        with: {name: shop, image: 'registry.example/shop@sha256:${{ steps.it.outputs.sum }}', attach: false}";

#[test]
fn kubernetes_follows_a_services_selector_or_a_routes_weights() {
    let Some(plane) = ControlPlane::start() else { return };
    let mut shop = Shop::start(1, 0);
    let (config, programs) = plane.share_with_jobs(shop.farm.farm());
    shop.farm.add_agents(1, 2);
    shop.write("kubeconfig", &config);
    shop.farm.farm().shared_file("seen");
    prepare_cluster(&plane);
    let pod = json!({"metadata": {"labels": {"app": "shop"}}, "spec": {"automountServiceAccountToken": false, "containers": [{"name": "shop", "image": "registry.example/shop"}]}});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "shop"}, "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "shop"}}, "template": pod}});
    shop.write("source/service.json", r#"{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "shop"}, "spec": {"selector": {"app": "shop"}, "ports": [{"port": 80}]}}"#);
    shop.write("source/deployment.json", &deployment.to_string());
    shop.write("source/.github/workflows/build.yml", BUILD);
    shop.write(
        "source/.github/workflows/deploy.yml",
        &format!("{DEPLOY}{}", KUBERNETES.replace("PROGRAMS", &programs)),
    );
    shop.environments(&["blue", "canary"], "deploy.yml");
    let [v1, v2, bad] = ["v1", "v2", "bad"].map(|it| shop.release(it));
    let get = |what: &str| {
        serde_json::from_str::<Value>(&plane.kubectl(&format!("get {what} --output json"))).unwrap()
    };
    let name = |digest: &str| format!("shop-{}", &digest[7..19]);
    for (order, is_good, serves) in [
        (format!("promote {v1}"), true, &v1),
        (format!("promote {v2}"), true, &v2),
        (format!("promote {bad}"), false, &v2),
    ] {
        let runs =
            ["blue", "canary"].map(|it| shop.start_deployment("ci", &format!("{order} {it}")));
        let mut watches = runs.each_ref().map(|it| shop.farm.watch(it));
        shop.until("their ends", || {
            play_kubelets(&plane, &get("pods --all-namespaces"));
            watches.iter_mut().all(|it| !it.is_running())
        });
        runs.iter().for_each(|run| drop(shop.wait_for_run(run, is_good)));
        // Kubernetes' own EndpointSlice controller shows which pods the Service selects.
        shop.until("its endpoints", || {
            let slices = get("endpointslices -n blue -l kubernetes.io/service-name=shop");
            let ends = slices["items"]
                .as_array()
                .unwrap()
                .iter()
                .flat_map(|it| it["endpoints"].as_array())
                .flatten();
            Vec::from_iter(
                ends.map(|it| it["targetRef"]["name"].as_str().unwrap().starts_with(&name(serves))),
            ) == [true, true]
        });
        assert_eq!(
            get("httproute shop -n canary")["spec"]["rules"][0]["backendRefs"],
            json!([{"name": name(serves), "port": 80, "weight": 100}])
        );
    }
    let seen = shop.read("seen");
    assert!(seen.contains(&name(&bad)), "{seen}");
    let left = get("deployments -n blue")["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| {
            (it["metadata"]["name"].as_str().unwrap().to_owned(), it["spec"]["replicas"].clone())
        })
        .collect::<BTreeMap<_, _>>();
    assert_eq!(left, [(name(&v2), json!(2)), (name(&bad), json!(0))].into());
}

/// Creates a node, the namespaces and an HTTPRoute. The route's schema accepts any fields, because
/// no gateway reads it.
fn prepare_cluster(plane: &ControlPlane) {
    plane.add_nodes("reports", 1);
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let mut all = vec![
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "httproutes.gateway.networking.k8s.io", "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": "gateway.networking.k8s.io", "scope": "Namespaced", "names": {"plural": "httproutes", "kind": "HTTPRoute"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}}),
    ];
    for namespace in ["blue", "canary"] {
        all.push(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}));
    }
    assert!(plane.create(&all, "").status.success());
    let route = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "metadata": {"name": "shop", "namespace": "canary"}, "spec": {"rules": [{"backendRefs": [{"name": "shop", "port": 80}]}]}});
    steading_protocol_tests::test_farm::wait_for("the route's kind", || {
        plane.create(std::slice::from_ref(&route), "").status.success()
    });
}

/// Acts as the kubelets: marks scheduled pods as ready and removes terminating pods.
fn play_kubelets(plane: &ControlPlane, pods: &Value) {
    for pod in pods["items"].as_array().unwrap() {
        let named = format!(
            "pod {} -n {}",
            pod["metadata"]["name"].as_str().unwrap(),
            pod["metadata"]["namespace"].as_str().unwrap()
        );
        let status = json!({"status": {"phase": "Running", "podIP": "10.1.0.1", "podIPs": [{"ip": "10.1.0.1"}], "conditions": [{"type": "Ready", "status": "True"}]}});
        if pod["metadata"]["deletionTimestamp"].is_string() {
            plane.try_kubectl(&format!("delete {named} --force"));
        } else if pod["spec"]["nodeName"].is_string() && pod["status"]["phase"] == "Pending" {
            plane.try_kubectl(&format!("patch {named} --subresource status -p {status}"));
        }
    }
}
