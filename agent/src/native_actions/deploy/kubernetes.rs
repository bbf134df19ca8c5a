//! Shifts a rollout's traffic on Kubernetes (`shift: steading/kubernetes`). It calls the job's
//! `kubectl`, which supports every authentication method.
//!
//! Each release gets its own Deployment and Service, named `SERVICE-DIGITS` after the service and
//! the first digits of the release digest. Traffic is shifted by changing the main Service's
//! selector or an HTTPRoute's weights. Every update carries the `resourceVersion` that was read and
//! the shift's sequence number, which guard against concurrent and stale updates.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use super::{NUMBER_ANNOTATION, Shift, items, set_image, short_digest, text};
use crate::native_actions::{input, optional, required};

/// Label for the service that a Deployment belongs to. `VERSION` labels its release, and `NONE` is
/// a release label value that no pod has.
const SERVICE_LABEL: &str = "steading.dev/service";
const VERSION: &str = "steading.dev/release";
const NONE: &str = "none";

const ROUTES: &str = "httproutes.gateway.networking.k8s.io";

/// Maximum number of attempts to update an object that is being modified concurrently.
const TRIES: u32 = 5;

pub(super) fn main(words: &[&str], it: &Shift) -> anyhow::Result<String> {
    match words {
        ["shift"] => shift(it),
        ["observe"] => observe(it).map(|it| json!(it).to_string()),
        ["finish"] => finish(it),
        _ => bail!("expected a subcommand: `shift`, `observe` or `finish`"),
    }
}

fn shift(it: &Shift) -> anyhow::Result<String> {
    let version =
        |digest: &str| if digest.is_empty() { NONE.to_owned() } else { short_digest(digest) };
    let select = |digest: Option<&str>| {
        replace(it, ("service", &it.service), &|service| {
            let label = &mut service["spec"]["selector"][VERSION];
            *label = digest
                .map_or_else(
                    || if label.is_null() { NONE.to_owned() } else { text(label).to_owned() },
                    version,
                )
                .into();
            Ok(())
        })
    };
    if !it.is_rollback {
        // First restrict the Service's selector to the current release. Otherwise the new pods
        // would receive traffic as soon as they start.
        select(None)?;
        start(it)?;
    }
    let route = input("route");
    ensure!(
        !route.is_empty() || it.weight.is_multiple_of(100),
        "a Kubernetes Service cannot split traffic by weight; set `route` to the name of an \
         HTTPRoute"
    );
    if !route.is_empty() {
        replace(it, (ROUTES, &route), &|route| set_route_weights(it, route))?;
    }
    select(Some(if it.weight == 100 { &it.new } else { &it.old }))?;
    Ok(it.name_of(&it.new))
}

/// Creates the new release's Deployment and Service, and waits until the Deployment is available.
fn start(it: &Shift) -> anyhow::Result<()> {
    let (name, file) = (it.name_of(&it.new), required("manifest").map_err(anyhow::Error::msg)?);
    let output =
        kubectl(&["create", "--dry-run=client", "--output=json", "--filename", &file], None)?;
    let all: Vec<Value> =
        serde_json::Deserializer::from_str(&output).into_iter().collect::<Result<_, _>>()?;
    let mut found = all
        .iter()
        .flat_map(|it| items(&it["items"]).iter().chain([it]))
        .filter(|it| it["kind"] == "Deployment");
    let (Some(mut deployment), None) = (found.next().cloned(), found.next()) else {
        bail!("`{file}` must contain exactly one Deployment")
    };
    set_image(&mut deployment["spec"]["template"]["spec"]["containers"], &it.new_image)
        .with_context(|| format!("`{file}`"))?;
    let (own, service) = (
        json!({SERVICE_LABEL: it.service, VERSION: short_digest(&it.new)}),
        get(&["service", &it.service])?,
    );
    for label in [SERVICE_LABEL, VERSION] {
        deployment["metadata"]["labels"][label] = own[label].clone();
        deployment["spec"]["selector"]["matchLabels"][label] = own[label].clone();
        deployment["spec"]["template"]["metadata"]["labels"][label] = own[label].clone();
    }
    let labels = &deployment["spec"]["template"]["metadata"]["labels"];
    let mut selector = service["spec"]["selector"].as_object().into_iter().flatten();
    if let Some((label, value)) =
        selector.find(|(label, value)| *label != VERSION && labels[label] != **value)
    {
        bail!(
            "Service `{}` selects `{label}: {}`, but the pods in `{file}` do not have that label",
            it.service,
            text(value)
        );
    }
    deployment["metadata"]["name"] = name.as_str().into();
    // Set a replica count even if the manifest leaves scaling to an autoscaler. An earlier rollout
    // may have scaled this Deployment to zero.
    if deployment["spec"]["replicas"].is_null() {
        let all = versions(it)?;
        deployment["spec"]["replicas"] = items(&all)
            .iter()
            .filter_map(|it| it["spec"]["replicas"].as_u64())
            .fold(1, u64::max)
            .into();
    }
    let mut ports = service["spec"]["ports"].clone();
    ports
        .as_array_mut()
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
        .for_each(|port| drop(port.remove("nodePort")));
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "labels": own}, "spec": {"selector": own, "ports": ports}});
    kubectl(
        &["apply", "--filename=-"],
        Some(&json!({"apiVersion": "v1", "kind": "List", "items": [deployment, service]})),
    )?;
    kubectl(&["rollout", "status", "--timeout=10m", &format!("deployment/{name}")], None).map(drop)
}

fn set_route_weights(it: &Shift, route: &mut Value) -> anyhow::Result<()> {
    let mut changed = 0;
    for rule in route["spec"]["rules"].as_array_mut().into_iter().flatten() {
        let (own, others): (Vec<_>, Vec<_>) = items(&rule["backendRefs"])
            .iter()
            .cloned()
            .partition(|backend| version_of(it, backend).is_some());
        let Some(first) = own.first() else { continue };
        ensure!(
            others.is_empty(),
            "a rule of the HTTPRoute also sends traffic to another Service, which is not supported"
        );
        let wanted = [(&it.new, it.weight), (&it.old, 100_u64.saturating_sub(it.weight))];
        // Always keep one backend, because later shifts identify the rule by its backends.
        let wanted = wanted
            .into_iter()
            .filter(|(digest, weight)| !digest.is_empty() && (*weight > 0 || it.old.is_empty()));
        let backend = |(digest, weight): (&String, u64)| {
            let mut backend = first.clone();
            (backend["name"], backend["weight"]) = (
                if weight > 0 { it.name_of(digest) } else { it.service.clone() }.into(),
                weight.into(),
            );
            backend
        };
        rule["backendRefs"] = wanted.map(backend).collect();
        changed += 1;
    }
    ensure!(changed > 0, "no rule of the HTTPRoute sends traffic to Service `{}`", it.service);
    Ok(())
}

/// Returns the current traffic percentage of each image, derived from the Service selector or the
/// HTTPRoute and the Deployments that they point to.
fn observe(it: &Shift) -> anyhow::Result<BTreeMap<String, f64>> {
    let (service, route) = (get(&["service", &it.service])?, input("route"));
    let selected = text(&service["spec"]["selector"][VERSION]);
    if selected.is_empty() {
        let selector = Vec::from_iter(
            service["spec"]["selector"]
                .as_object()
                .into_iter()
                .flatten()
                .map(|(name, it)| format!("{name}={}", text(it))),
        );
        ensure!(
            !selector.is_empty()
                && items(&get(&["pods", "--selector", &selector.join(",")])?["items"]).is_empty(),
            "Service `{}` has no selector, or selects pods that no rollout created; roll out to \
             a Service with a different name, then send traffic to that Service once it is live",
            it.service
        );
    }
    let route = if route.is_empty() {
        json!({"spec": {"rules": [{"backendRefs": [{"name": it.service}]}]}})
    } else {
        get(&[ROUTES, &route])?
    };
    let rules = Vec::from_iter(
        items(&route["spec"]["rules"])
            .iter()
            .map(|rule| items(&rule["backendRefs"]))
            .filter(|all| all.iter().any(|one| version_of(it, one).is_some())),
    );
    ensure!(
        !rules.is_empty(),
        "no rule of the HTTPRoute sends traffic to Service `{}`",
        it.service
    );
    let (all, mut weights) = (versions(it)?, BTreeMap::new());
    let weight = |backend: &Value| backend["weight"].as_f64().unwrap_or(1.0);
    for (backend, sum) in rules
        .iter()
        .flat_map(|rule| rule.iter().map(|it| (it, rule.iter().map(weight).sum::<f64>())))
    {
        let version = version_of(it, backend)
            .map_or(text(&backend["name"]), |it| if it.is_empty() { selected } else { it });
        if weight(backend) > 0.0 && !["", NONE].contains(&version) {
            let deployment = items(&all)
                .iter()
                .find(|it| it["metadata"]["labels"][VERSION] == version)
                .unwrap_or(&Value::Null);
            let images = Vec::from_iter(
                items(&deployment["spec"]["template"]["spec"]["containers"])
                    .iter()
                    .map(|it| text(&it["image"])),
            );
            let image = images
                .iter()
                .find(|it| it.contains(&format!("@sha256:{version}")))
                .or(images.first())
                .unwrap_or(&version);
            *weights.entry((*image).to_owned()).or_default() +=
                100.0 * weight(backend) / sum / rules.len() as f64;
        }
    }
    Ok(weights)
}

/// Scales the release that no longer serves traffic to zero, and deletes older releases.
fn finish(it: &Shift) -> anyhow::Result<String> {
    let (serves, other) = if it.weight == 100 { (&it.new, &it.old) } else { (&it.old, &it.new) };
    // Fail if a later rollout has started, which can happen if this process was suspended.
    it.fence(&mut get(&["service", &it.service])?["metadata"]["annotations"])?;
    for name in items(&versions(it)?)
        .iter()
        .map(|it| text(&it["metadata"]["name"]))
        .filter(|name| *name != it.name_of(serves))
    {
        match name == it.name_of(other) {
            true => kubectl(&["scale", "--replicas=0", &format!("deployment/{name}")], None)?,
            false => kubectl(
                &["delete", "--ignore-not-found", "--wait=false", "deployment,service", name],
                None,
            )?,
        };
    }
    Ok(String::new())
}

/// Returns the short digest of the release that `backend` points to. Returns an empty string for
/// the main Service, and `None` for an unrelated Service.
fn version_of<'a>(it: &Shift, backend: &'a Value) -> Option<&'a str> {
    let rest = text(&backend["name"]).strip_prefix(&it.service)?;
    rest.strip_prefix('-')
        .filter(|it| it.len() == 12 && it.bytes().all(|it| it.is_ascii_hexdigit()))
        .or(rest.is_empty().then_some(""))
}

fn versions(it: &Shift) -> anyhow::Result<Value> {
    Ok(get(&["deployments", "--selector", &format!("{SERVICE_LABEL}={}", it.service)])?["items"]
        .take())
}

fn replace(
    it: &Shift,
    (kind, name): (&str, &str),
    change: &dyn Fn(&mut Value) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut last = Ok(());
    for _ in 0..TRIES {
        let mut object = get(&[kind, name])?;
        let before = object["spec"].clone();
        it.fence(&mut object["metadata"]["annotations"])?;
        change(&mut object)?;
        // Use a patch. `kubectl replace` would record the whole object as the user's last applied
        // configuration, and the user's next `apply` would remove the rollout's fields.
        let mut spec = object["spec"].take();
        spec.as_object_mut().into_iter().for_each(|all| all.retain(|name, it| before[name] != *it));
        let known = &object["metadata"];
        let metadata = json!({"resourceVersion": known["resourceVersion"], "annotations": {NUMBER_ANNOTATION: known["annotations"][NUMBER_ANNOTATION]}});
        let patch = json!({"metadata": metadata, "spec": spec}).to_string();
        last = kubectl(&["patch", kind, name, "--type=merge", "--patch", &patch], None).map(drop);
        if !last.as_ref().is_err_and(|error| error.to_string().contains("(Conflict)")) {
            break;
        }
    }
    last
}

fn get(what: &[&str]) -> anyhow::Result<Value> {
    serde_json::from_str(&kubectl(&[&["get", "--output=json"], what].concat(), None)?)
        .context("the output of `kubectl get` is not valid JSON")
}

fn kubectl(words: &[&str], stdin_json: Option<&Value>) -> anyhow::Result<String> {
    let namespace = optional("namespace").map(|it| format!("--namespace={it}"));
    let mut command = Command::new("kubectl");
    command
        .args(namespace)
        .args(words)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().context(
        "cannot run `kubectl` (install it and log in to the cluster in an earlier step)",
    )?;
    // Ignore write errors: if kubectl exits early, its stderr reports the cause.
    let _ = child
        .stdin
        .take()
        .zip(stdin_json)
        .map(|(mut to, it)| to.write_all(it.to_string().as_bytes()));
    let out = child.wait_with_output()?;
    ensure!(
        out.status.success(),
        "kubectl {}: {}",
        words[0],
        String::from_utf8_lossy(&out.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&out.stdout).into_owned())
}
