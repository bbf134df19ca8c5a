//! Subcommands that the built-in actions `steading/release` and `steading/rollout` run to access
//! container registries and deployment platforms.
//!
//! Like a script, each subcommand reads its settings from environment variables. It can also be run
//! by hand, for example as `stead action-kubernetes shift`.

mod cloud_run;
mod kubernetes;
pub(crate) mod registry;

use std::env;

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

/// Subcommand names of the deployment helpers.
pub(crate) const REGISTRY: &str = "action-registry";
pub(crate) const KUBERNETES: &str = "action-kubernetes";
pub(crate) const CLOUD_RUN: &str = "action-cloud-run";

/// The inputs of `steading/rollout` that are passed on to the Kubernetes and Cloud Run subcommands.
pub(crate) const INPUTS: [&str; 6] =
    ["manifest", "namespace", "project", "region", "route", "service"];

/// Annotation on the platform's service object that records the sequence number (`NUMBER`) of the
/// latest traffic shift.
const NUMBER_ANNOTATION: &str = "steading.dev/number";

/// Parameters of one traffic shift, which moves a share of a service's traffic to a release. They
/// are read from environment variables.
struct Shift {
    service: String,
    new: String,
    old: String,
    new_image: String,
    weight: u64,
    number: u64,
    /// True for a rollback, which must not start the new release.
    is_rollback: bool,
}

/// Runs the subcommand `name`. Returns `None` if `name` is not a deployment subcommand.
pub(super) fn main(name: &str) -> Option<Result<(), String>> {
    let words = Vec::from_iter(env::args_os().skip(2).map(|it| it.to_string_lossy().into_owned()));
    let words = Vec::from_iter(words.iter().map(String::as_str));
    let done = match name {
        REGISTRY => in_runtime(registry::main(&words)),
        KUBERNETES => Shift::read().and_then(|it| kubernetes::main(&words, &it)),
        CLOUD_RUN => Shift::read().and_then(|it| in_runtime(cloud_run::main(&words, &it))),
        _ => return None,
    };
    Some(done.map(|said| super::line(&said)).map_err(|error| format!("{error:#}")))
}

fn in_runtime(work: impl Future<Output = anyhow::Result<String>>) -> anyhow::Result<String> {
    steading_proto::tls::install_crypto_provider();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(Box::pin(work))
}

impl Shift {
    fn read() -> anyhow::Result<Self> {
        let text = |name| env::var(name).unwrap_or_default();
        let number = |name| {
            text(name)
                .parse()
                .with_context(|| format!("environment variable {name} must be a number"))
        };
        let service = super::optional("service").unwrap_or_else(|| text("RELEASE"));
        let is_label = |it: &str| {
            (1..=50).contains(&it.len())
                && it.bytes().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit() || it == b'-')
                && !it.starts_with('-')
        };
        ensure!(
            is_label(&service),
            "invalid service name `{service}`; set `service` to at most 50 lowercase letters, \
             digits and hyphens"
        );
        let new_image = text("NEW_IMAGE");
        ensure!(!new_image.is_empty(), "release `{}` is not a container image", text("RELEASE"));
        Ok(Self {
            service,
            new: text("NEW"),
            old: text("OLD"),
            new_image,
            weight: number("WEIGHT")?,
            number: number("NUMBER")?,
            is_rollback: text("PHASE") == "returning",
        })
    }

    /// Name of the platform resource for the release with this digest.
    fn name_of(&self, digest: &str) -> String {
        format!("{}-{}", self.service, short_digest(digest))
    }

    /// Records this shift's sequence number in `annotations`. Fails if a later shift is already
    /// recorded.
    fn fence(&self, annotations: &mut Value) -> anyhow::Result<()> {
        if let Some(last) = annotations[NUMBER_ANNOTATION]
            .as_str()
            .and_then(|it| it.parse::<u64>().ok())
            .filter(|it| *it > self.number)
        {
            bail!(
                "traffic shift {} was superseded by the later shift {last}; if another farm made \
                 that shift, remove the annotation `{NUMBER_ANNOTATION}`",
                self.number
            );
        }
        annotations[NUMBER_ANNOTATION] = self.number.to_string().into();
        Ok(())
    }
}

/// Returns the first 12 hex digits of a digest.
fn short_digest(digest: &str) -> String {
    format!("{:.12}", digest.trim_start_matches("sha256:"))
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Sets `image` on every container that uses an image from the same repository. If there is only
/// one container, sets its image regardless of repository.
fn set_image(containers: &mut Value, image: &str) -> anyhow::Result<()> {
    let repository = image.split('@').next().unwrap_or_default();
    let uses_repository = |it: &Value| {
        text(&it["image"])
            .strip_prefix(repository)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '@']))
    };
    let is_alone = items(containers).len() == 1;
    let its = containers
        .as_array_mut()
        .into_iter()
        .flatten()
        .filter(|it| is_alone || uses_repository(it));
    ensure!(
        its.map(|it| it["image"] = image.into()).count() > 0,
        "no container uses an image from `{repository}`"
    );
    Ok(())
}
