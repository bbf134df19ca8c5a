//! Tests how the Helm chart turns values into manifests. `ops/check` installs the results.

use steading_protocol_tests::helm_chart::{CHART_DIR, Chart, WITH_BUCKET};

#[test]
fn bad_values_are_rejected_with_advice() {
    let Some(chart) = Chart::find() else { return };
    let bucket = "objectStore.url=";
    let https = "web.url=https://ci.example";
    for (values, want) in [
        ("image.registry=", "set image.registry"),
        ("agentNamespace=steading", "must differ from the release's namespace"),
        (bucket, "set exactly one of objectStore.url"),
        ("objectStore.volume.size=1Gi", "set exactly one of objectStore.url"),
        (
            &format!(
                "{bucket},objectStore.volume.size=1Gi,objectStore.volume.accessMode=ReadWriteOnce"
            ),
            "cannot share a ReadWriteOnce volume",
        ),
        ("backups.recoveryKey=recovery.pem", "--set-file backups.recoveryKey=FILE"),
        ("web.ingress.enabled=true", "set web.url"),
        ("web.url=http://ci.example", "must start with https://"),
        ("web.url=https://ci.example:443", "remove the default port"),
        (&format!("{https},web.httpRoute.enabled=true"), "set web.httpRoute.parentRefs"),
        (&format!("{https},web.ingress.enabled=true,web.tlsSecret=web"), "remove web.tlsSecret"),
        (&format!("{https},web.service.type=LoadBalancer"), "would serve plain HTTP"),
        ("clientService.nodePort=30000", "requires clientService.type NodePort"),
        ("pools.agents.min=11", "min (11) is greater than max (10)"),
        ("pools.agents.fallback=missing", "fallback must name another pool"),
        ("pools.agents.spot=true", "set its terminationGracePeriodSeconds"),
        ("pools.agents.labels={old=docker://debian}", "set its docker.enabled"),
        ("pools.agents.extraArgs={--slots=2}", "remove --slots=2 from extraArgs"),
        ("pools.agents.extraVolumes[0].hostPath.path=/", "must not mount hostPath"),
        ("pools.agents.maks=1", "'maks' not allowed"),
        ("coordinators.replicas=2", "/coordinators/replicas"),
    ] {
        let out = chart.try_render(&format!("{WITH_BUCKET} --set {values}"));
        let error = String::from_utf8_lossy(&out.stderr);
        assert!(!out.status.success() && error.contains(want), "{values}: {error}");
    }
}

#[test]
fn pool_overrides_defaults_even_with_false_zero_and_empty_values() {
    let Some(chart) = Chart::find() else { return };
    let pools = chart.render("-f ../all-features.yaml --show-only templates/pools.yaml");
    let pool = |name: &str| {
        let name = format!("\n  name: \"{name}\"\n");
        pools.split("\n---\n").find(|pool| pool.contains(&name)).expect("the pool is rendered")
    };
    for default in ["name: engine", "--containers=trusted", "--actions=default", "spare: \"1\""] {
        assert!(pool("agents").contains(default), "{default}");
        assert!(!pool("007").contains(default), "{default}");
    }
    assert!(pool("007").contains("--actions=none"));
}

#[test]
fn jobs_share_only_world_readable_volumes_outside_the_system_directories() {
    let Some(chart) = Chart::find() else { return };
    let pools = chart.render("-f ../all-features.yaml --show-only templates/pools.yaml");
    let mounts = pools.lines().filter_map(|line| line.trim().strip_prefix("- \"--mount="));
    assert_eq!(Vec::from_iter(mounts), ["/datasets\"", "/run/public\""]);
}

#[test]
fn only_allow_metadata_opens_the_metadata_server_to_jobs() {
    let Some(chart) = Chart::find() else { return };
    for (value, want) in [
        ("allowMetadata=false", [false, false]),
        ("preemption=aws", [true, false]),
        ("allowMetadata=true", [true, true]),
    ] {
        let manifests = chart.render(&format!("{WITH_BUCKET} --set pools.agents.{value}"));
        let found = ["name: metadata-agents", "--allow-metadata"].map(|it| manifests.contains(it));
        assert_eq!(found, want, "{value}");
    }
}

#[test]
fn pool_limits_follow_the_requests_unless_they_are_set() {
    let Some(chart) = Chart::find() else { return };
    let values = "pools.a.resources.requests.memory=24Gi,pools.b.resources.limits.memory=12Gi";
    let manifests = chart.render(&format!("{WITH_BUCKET} --set {values}"));
    for memory in ["11Gi", "24Gi", "12Gi"] {
        let limits = format!(r#""limits":{{"ephemeral-storage":"40Gi","memory":"{memory}"}}"#);
        assert_eq!(manifests.matches(&limits).count(), 1, "{limits}");
    }
}

#[test]
fn private_ca_loses_its_byte_order_mark() {
    let Some(chart) = Chart::find() else { return };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "\u{feff}-----BEGIN CERTIFICATE-----\r\n").unwrap();
    let options = format!("{WITH_BUCKET} --set-file privateCA={}", file.path().display());
    assert!(chart.render(&options).contains(r#"ca.crt: "-----BEGIN CERTIFICATE-----\n""#));
}

#[test]
fn values_are_not_interpreted_as_yaml_or_variables() {
    let Some(chart) = Chart::find() else { return };
    let manifests = chart.render("-f ../all-features.yaml");
    for want in [r#""s3://farm/a: #$$(POD)""#, r#"{name: "true"}"#, r#"fallback: "007""#] {
        assert!(manifests.contains(want), "{want}");
    }
}

#[test]
fn packaged_chart_has_the_workspace_version_and_all_alert_rules() {
    let Some(chart) = Chart::find() else { return };
    let dir = tempfile::tempdir().unwrap();
    let packaged = chart.helm().args(["package", ".", "--destination"]).arg(dir.path()).output();
    assert!(packaged.as_ref().unwrap().status.success(), "{packaged:?}");

    let version = env!("CARGO_PKG_VERSION");
    let mut template = chart.helm();
    template.args(["template", "steading"]).arg(dir.path().join(format!("steading-{version}.tgz")));
    let values = "image.registry=r,objectStore.url=s3://example,monitoring.prometheusRule=true";
    let out = template.args(["--set", values]).output().unwrap();
    let manifests = String::from_utf8_lossy(&out.stdout);
    assert!(manifests.contains(&format!("\"r/agent:{version}\"")), "{out:?}");

    let source = std::fs::read_to_string(format!("{CHART_DIR}/../../monitoring/alerts.yml"));
    let alerts = |text: &str| text.matches("alert: Steading").count();
    assert!(alerts(&manifests) > 0);
    assert_eq!(alerts(&manifests), alerts(&source.unwrap()));
}
