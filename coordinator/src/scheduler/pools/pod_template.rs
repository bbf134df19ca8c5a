//! Parses a Kubernetes PodTemplate into a pool, and builds that pool's pods.
//!
//! The agent's arguments are generated from the same settings that the scaling policy uses, so the
//! two cannot disagree. Likewise, the agent's shutdown window is derived from the pod's grace
//! period.

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};
use steading_core::pools::{Pool, SUFFIX_DIGITS};
use steading_model::limits::{AGENTS_MAX, LABELS_MAX};
use steading_model::{AcceptedJobs, Resources};
use steading_workflow::job::{ACTIONS_LABEL, CAPABILITY_LABELS, CONTAINERS_LABEL, host_labels};

use crate::config::is_label;

/// Pod labels that identify the pod's pool and template revision.
pub(super) const POOL_LABEL: &str = "steading.dev/pool";
pub(super) const REVISION_LABEL: &str = "steading.dev/revision";

/// Prefix of the template annotations that configure a pool. `SETTINGS` lists their names.
const PREFIX: &str = "steading.dev/";
const SETTINGS: [&str; 9] = [
    "min",
    "max",
    "spare",
    "slots",
    "labels",
    "spot",
    "idle-seconds",
    "fallback",
    "fallback-seconds",
];

const IDLE_SECONDS_DEFAULT: u32 = 600;
const FALLBACK_SECONDS_DEFAULT: u32 = 120;

/// Maximum length of a pool name. With the suffix, a pod's name must fit a 63-byte host name.
const NAME_BYTES_MAX: usize = 63 - 1 - SUFFIX_DIGITS;
/// The same limit as for `stead agent --slots`.
const SLOTS_MAX: u32 = 256;

/// The part of the grace period that is reserved for the kubelet to deliver SIGTERM.
const SIGNAL_MS: u64 = 1_000;

/// The name of the container that runs the agent.
const CONTAINER: &str = "agent";
/// Agent flags that the coordinator controls. A template must not set them.
const MANAGED_FLAGS: [&str; 9] = [
    "--name",
    "--pool",
    "--spot",
    "--slots",
    "--labels",
    "--cpu-milli",
    "--memory-mib",
    "--leave-window-ms",
    "--leases-ahead",
];

/// A pool and the template for its pods.
#[derive(Debug)]
pub(super) struct Template {
    pub(super) pool: Pool,
    pod: Value,
    /// The index of the agent's container in the pod spec.
    container: usize,
}

/// Whether a PodTemplate has any pool annotation.
pub(super) fn is_pool(object: &Value) -> bool {
    settings(object).next().is_some()
}

impl Template {
    /// Parses a PodTemplate.
    ///
    /// `farm` is the cluster ID, which is part of the revision. Pods from before a restore
    /// therefore count as outdated, since their agents can never connect.
    ///
    /// # Errors
    ///
    /// A message that describes how to fix the template.
    pub(super) fn read(object: &Value, farm: &str) -> anyhow::Result<Self> {
        let mut pod = object["template"].clone();
        let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
        let (container, agent) = containers
            .enumerate()
            .find(|(_, it)| it["name"] == CONTAINER)
            .with_context(|| format!("no container is named `{CONTAINER}`"))?;
        let mut args: Vec<String> =
            serde_json::from_value(agent["args"].clone()).unwrap_or_default();
        if let Some(flag) = MANAGED_FLAGS.iter().find(|flag| argument(&args, flag).is_some()) {
            bail!(
                "the agent container has the argument {flag}, which the coordinator sets \
                 itself: remove it"
            );
        }
        let mut pool = pool(object, resources(agent)?)?;
        let labels = setting(object, "labels").unwrap_or_default();
        pool.labels = agent_labels(labels, &args, &pod["spec"])?;

        let grace_s = pod["spec"]["terminationGracePeriodSeconds"].as_u64().unwrap_or_default();
        let window_ms = grace_s.saturating_mul(1_000).saturating_sub(SIGNAL_MS);
        ensure!(
            window_ms > 0,
            "invalid `terminationGracePeriodSeconds`: expected 2 or more, found {grace_s}"
        );
        args.extend([
            format!("--pool={}", pool.name),
            format!("--slots={}", pool.slots),
            format!("--cpu-milli={}", pool.resources.cpu_milli),
            format!("--memory-mib={}", pool.resources.memory_mib),
            format!("--leave-window-ms={window_ms}"),
        ]);
        args.extend(pool.spot.then(|| "--spot".to_owned()));
        args.extend((!labels.is_empty()).then(|| format!("--labels={labels}")));
        if let (None, Some(bytes)) =
            (argument(&args, "--store-gib"), amount(agent, "ephemeral-storage")?)
        {
            // Give the blob store half of the ephemeral storage, and leave the rest for workspaces.
            args.push(format!("--store-gib={}", ((bytes / 2.0) as u64 >> 30).max(1)));
        }
        pod["spec"]["containers"][container]["args"] = json!(args);
        let hash = blake3::hash(format!("{farm} {pod}").as_bytes());
        pool.revision = hash.to_hex()[..SUFFIX_DIGITS].to_owned();
        Ok(Self { pool, pod, container })
    }

    /// Builds a Pod object whose name ends in `suffix`.
    pub(super) fn pod(&self, suffix: &str) -> Value {
        let name = format!("{}-{suffix}", self.pool.name);
        let (metadata, mut spec) = (&self.pod["metadata"], self.pod["spec"].clone());
        if let Some(args) = spec["containers"][self.container]["args"].as_array_mut() {
            args.push(format!("--name={name}").into());
        }
        let mut labels = metadata["labels"].as_object().cloned().unwrap_or_default();
        labels.insert(POOL_LABEL.into(), self.pool.name.clone().into());
        labels.insert(REVISION_LABEL.into(), self.pool.revision.clone().into());
        // Set no owner reference. Otherwise deleting the template would also delete busy pods.
        let metadata =
            json!({"name": name, "labels": labels, "annotations": metadata["annotations"]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    }
}

/// Parses a pool's annotations. The caller fills in `labels` and `revision`.
fn pool(object: &Value, resources: Resources) -> anyhow::Result<Pool> {
    let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    ensure!(
        is_label(&name) && name.len() <= NAME_BYTES_MAX,
        "the name must not contain a dot or be longer than {NAME_BYTES_MAX} characters"
    );
    if let Some((unknown, _)) = settings(object).find(|(key, _)| !SETTINGS.contains(key)) {
        bail!("unknown annotation `{PREFIX}{unknown}`: expected one of {}", SETTINGS.join(", "));
    }
    let number = |key: &str, default: Option<u32>, (least, most): (u32, u32)| {
        let text = setting(object, key);
        let number = text.map_or(default, |text| text.parse().ok());
        number.filter(|number| (least..=most).contains(number)).with_context(|| {
            let text = text.map_or("missing".to_owned(), |text| format!("`{text}`"));
            format!("`{PREFIX}{key}` is {text}: expected a number from {least} to {most}")
        })
    };
    let ms =
        |key, default| anyhow::Ok(u64::from(number(key, Some(default), (0, u32::MAX))?) * 1_000);
    let max = number("max", None, (0, AGENTS_MAX as u32))?;
    let cores = resources.cpu_milli.div_ceil(1_000).min(SLOTS_MAX);
    let spot = setting(object, "spot").unwrap_or("false");
    let fallback = setting(object, "fallback").map(str::to_owned);
    ensure!(fallback.as_ref() != Some(&name), "`{PREFIX}fallback` must name a different pool");
    Ok(Pool {
        min: number("min", Some(0), (0, AGENTS_MAX as u32))?,
        max,
        spare: number("spare", Some(0), (0, AGENTS_MAX as u32))?,
        idle_ms: ms("idle-seconds", IDLE_SECONDS_DEFAULT)?,
        fallback,
        fallback_ms: ms("fallback-seconds", FALLBACK_SECONDS_DEFAULT)?,
        spot: spot.parse().ok().with_context(|| {
            format!("invalid `{PREFIX}spot`: expected true or false, found `{spot}`")
        })?,
        slots: number("slots", Some(cores), (1, SLOTS_MAX))?,
        resources,
        name,
        ..Pool::default()
    })
}

fn settings(object: &Value) -> impl Iterator<Item = (&str, &str)> {
    let annotations = object["metadata"]["annotations"].as_object().into_iter().flatten();
    annotations.filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value.as_str()?)))
}

fn setting<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    settings(object).find(|(known, _)| *known == key).map(|(_, value)| value)
}

/// Returns the value of `flag`, given as `--flag value` or `--flag=value`.
fn argument<'a>(args: &'a [String], flag: &str) -> Option<&'a str> {
    args.iter().enumerate().find_map(|(at, arg)| match arg.strip_prefix(flag)? {
        "" => Some(args.get(at + 1).map_or("", String::as_str)),
        rest => rest.strip_prefix('='),
    })
}

/// Returns the labels that the pod's agent will register with. Fails if the template's settings
/// would prevent the agent from running jobs.
fn agent_labels(own: &str, args: &[String], spec: &Value) -> anyhow::Result<Vec<String>> {
    let containers = argument(args, "--containers").unwrap_or("off");
    ensure!(
        containers != "shared" || spec["hostUsers"] != false,
        "`--containers shared` needs more user ids than a pod with `hostUsers: false` has: set \
         the pool's `docker.enabled` in the Helm chart instead"
    );
    ensure!(
        containers != "off" || !own.contains('='),
        "a label maps to a container image, but the agent has containers disabled: set the \
         pool's `docker.enabled` in the Helm chart"
    );
    let is_arm = match spec["nodeSelector"]["kubernetes.io/arch"].as_str() {
        Some(architecture) => architecture == "arm64",
        None => cfg!(target_arch = "aarch64"),
    };
    let has = |label: &&str| match *label {
        ACTIONS_LABEL => argument(args, "--actions") != Some("none"),
        CONTAINERS_LABEL => containers != "off",
        _ => true,
    };
    let more = own.split(',').chain(CAPABILITY_LABELS.into_iter().filter(has));
    let labels = host_labels(if is_arm { "aarch64" } else { "x86_64" }, more);
    let surplus = labels.len().saturating_sub(LABELS_MAX);
    ensure!(surplus == 0, "`{PREFIX}labels` exceeds an agent's label limit by {surplus}");
    let takes = match argument(args, "--foreign") {
        None => AcceptedJobs::Ordinary,
        Some("also") => AcceptedJobs::Both,
        Some(_) => AcceptedJobs::Untrusted,
    };
    Ok(takes.labels(labels))
}

fn resources(container: &Value) -> anyhow::Result<Resources> {
    let needed = |name| {
        let amount = amount(container, name)?.filter(|amount| *amount > 0.0);
        amount.with_context(|| {
            format!("the agent container has no {name} request or limit: set `resources`")
        })
    };
    Ok(Resources {
        cpu_milli: ((needed("cpu")? * 1_000.0).round() as u32).max(1),
        memory_mib: ((needed("memory")? / f64::from(1 << 20)) as u32).max(1),
    })
}

/// Returns the container's request for a resource, or else its limit, in CPUs or bytes.
fn amount(container: &Value, name: &str) -> anyhow::Result<Option<f64>> {
    let said = |kind: &str| container["resources"][kind][name].as_str();
    let Some(text) = said("requests").or_else(|| said("limits")) else { return Ok(None) };
    quantity(text).map(Some).with_context(|| format!("invalid {name} quantity `{text}`"))
}

/// Parses a Kubernetes quantity such as `3400m`, `11Gi` or `1e3`.
fn quantity(text: &str) -> Option<f64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = &text[number.len()..];
    let power = |units: [&str; 6]| Some(units.iter().position(|it| *it == unit)? as i32);
    let factor = match unit {
        "m" => 1e-3,
        _ if unit.ends_with('i') => 1024_f64.powi(1 + power(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"])?),
        _ => 1000_f64.powi(power(["", "k", "M", "G", "T", "P"])?),
    };
    Some(number.parse::<f64>().ok()? * factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_arguments_match_the_pool_settings() {
        let template = Template::read(&object(), "f").unwrap();
        let pod = template.pod("00000000aa");
        let args: Vec<String> =
            serde_json::from_value(pod["spec"]["containers"][1]["args"].clone()).unwrap();
        assert_eq!(
            args.join(" "),
            "--containers shared --pool=p --slots=4 --cpu-milli=3400 --memory-mib=11264 --leave-window-ms=14000 \
             --spot --labels=GPU, old=docker://debian:11 --store-gib=20 --name=p-00000000aa"
        );
        let labels = json!({"app": "a", POOL_LABEL: "p", REVISION_LABEL: template.pool.revision});
        assert_eq!(pod["metadata"]["labels"], labels);
        let has = |label: &str| template.pool.labels.iter().any(|it| it == label);
        assert!(
            ["ubuntu-latest", "gpu", "old", CONTAINERS_LABEL, steading_workflow::job::PARTS_LABEL]
                .into_iter()
                .all(has)
        );
        assert!(has(ACTIONS_LABEL));
        let without = agent_labels("", &["--actions=none".to_owned()], &json!({})).unwrap();
        assert!(!without.iter().any(|it| it == ACTIONS_LABEL));
    }

    #[test]
    fn revision_depends_on_pod_spec_but_not_on_pool_size() {
        let revision = |object: &Value| Template::read(object, "f").unwrap().pool.revision;
        for (pointer, value, is_same) in [
            ("/metadata/annotations/steading.dev~1max", "7", true),
            ("/metadata/annotations/steading.dev~1labels", "gpu", false),
            ("/template/spec/containers/1/image", "agent:2", false),
        ] {
            let mut other = object();
            *other.pointer_mut(pointer).unwrap() = value.into();
            assert_eq!(revision(&other) == revision(&object()), is_same, "{pointer}");
        }
        let restored = Template::read(&object(), "another farm").unwrap();
        assert_ne!(restored.pool.revision, revision(&object()));
    }

    #[test]
    fn invalid_template_reports_the_problem() {
        let (notes, agent) = ("/metadata/annotations", "/template/spec/containers/1");
        let many: Vec<String> = (0..16).map(|number| number.to_string()).collect();
        for (at, key, value, want) in [
            (notes, "steading.dev/labels", json!(many.join(",")), "label limit by 1"),
            (agent, "args", json!([]), "the agent has containers disabled"),
            ("/template/spec", "hostUsers", json!(false), "more user ids than a pod"),
            (
                notes,
                "steading.dev/max",
                json!("many"),
                "is `many`: expected a number from 0 to 10000",
            ),
            (notes, "steading.dev/max", Value::Null, "`steading.dev/max` is missing"),
            (notes, "steading.dev/slots", json!("0"), "expected a number from 1 to 256"),
            (notes, "steading.dev/spot", json!("yes"), "expected true or false"),
            (
                notes,
                "steading.dev/maks",
                json!("1"),
                "unknown annotation `steading.dev/maks`: expected one of min",
            ),
            (notes, "steading.dev/fallback", json!("p"), "must name a different pool"),
            ("/metadata", "name", json!("a.b"), "name must not contain a dot"),
            (agent, "name", json!("main"), "no container is named `agent`"),
            (agent, "args", json!(["--slots", "2"]), "--slots, which the coordinator sets"),
            (agent, "resources", json!({}), "has no cpu request or limit"),
            ("/template/spec", "terminationGracePeriodSeconds", json!(1), "expected 2 or more"),
            ("", "template", json!(7), "no container is named"),
        ] {
            let mut object = object();
            object.pointer_mut(at).unwrap()[key] = value;
            let said = format!("{:#}", Template::read(&object, "f").unwrap_err());
            assert!(said.contains(want), "{key}: {said}");
        }
    }

    #[test]
    fn parses_kubernetes_quantities() {
        for (text, want) in [
            ("2", Some(2.0)),
            ("500m", Some(0.5)),
            ("1.5Ki", Some(1536.0)),
            ("2G", Some(2e9)),
            ("1e3", Some(1e3)),
            ("1Xi", None),
            ("é", None),
            ("", None),
        ] {
            assert_eq!(quantity(text), want, "{text}");
        }
    }

    fn object() -> Value {
        let annotations = json!({
            "steading.dev/max": "5",
            "steading.dev/spot": "true",
            "steading.dev/labels": "GPU, old=docker://debian:11",
        });
        let requests = json!({"cpu": "3400m", "memory": "11Gi"});
        let agent = json!({
            "name": "agent",
            "image": "agent:1",
            "args": ["--containers", "shared"],
            "resources": {"requests": requests, "limits": {"ephemeral-storage": "40Gi"}},
        });
        let spec =
            json!({"terminationGracePeriodSeconds": 15, "containers": [{"name": "other"}, agent]});
        json!({
            "metadata": {"name": "p", "annotations": annotations},
            "template": {"metadata": {"labels": {"app": "a"}}, "spec": spec},
        })
    }
}
