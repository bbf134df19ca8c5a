//! Determines which credentials a workflow gives to its steps.
//!
//! A step can change the outside world only with a credential: a secret, an identity token, or a
//! forge token with declared write permissions. The agent uses these rules to find the first step
//! that must not run twice. The planner uses them to keep such jobs off spot machines.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::action_reference::ActionReference;
use crate::expression::Members;
use crate::job::{JobSpec, StepKind, StepSpec};
use crate::permissions::{ID_TOKEN, Level};

/// The name of the secret that `github.token` holds.
pub const TOKEN: &str = "GITHUB_TOKEN";

/// The secrets that some part of a workflow reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretNames {
    /// Lowercase secret names. `None` means every secret, as in `toJSON(secrets)`.
    pub names: Option<BTreeSet<String>>,
}

/// The planner's estimate of the credentials that a job's steps may receive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    /// True if the job may have side effects regardless of which secrets its project has.
    pub always: bool,
    /// Lowercase secret names. The job may have side effects if any of these secrets exists.
    pub secrets: BTreeSet<String>,
}

impl SecretNames {
    /// Finds the secrets that the expressions in any string of `texts` read.
    pub fn read_by(texts: &impl Serialize) -> Self {
        let mut members = Members::default();
        // Fast path: most workflows never mention `secrets`, so their strings need no parsing.
        let has_word = |json: String| json.to_ascii_lowercase().contains("secrets");
        if serde_json::to_string(texts).is_ok_and(has_word) {
            read_strings(&serde_json::json!(texts), "secrets", &mut members);
        }
        Self { names: (!members.all).then_some(members.named) }
    }

    pub fn contains(&self, name: &str) -> bool {
        self.names.as_ref().is_none_or(|names| names.contains(&name.to_lowercase()))
    }
}

impl StepSpec {
    /// Whether a credential could let this step change the outside world.
    ///
    /// Built-in actions are designed to be safe to repeat. Cache settings do not make a step safe,
    /// because a step with a credential is executed like an uncached step.
    pub fn can_have_side_effects(&self) -> bool {
        match &self.kind {
            StepKind::Run { .. } => true,
            StepKind::Uses { action, .. } => {
                !matches!(action.parse(), Ok(ActionReference::Native { .. }))
            }
            StepKind::Wait { .. } | StepKind::Cancel { .. } => false,
        }
    }

    /// Whether the step uses one of GitHub's `actions/setup-*` actions. Most build jobs have such a
    /// step. It takes the forge token by default, and uses the token only to download a tool.
    pub fn is_setup_action(&self) -> bool {
        let StepKind::Uses { action, .. } = &self.kind else { return false };
        let Ok(ActionReference::Remote(action)) = action.parse() else { return false };
        action.owner.eq_ignore_ascii_case("actions")
            && action.repo.to_ascii_lowercase().starts_with("setup-")
    }

    /// The secrets that the step's own script, inputs and `env` read.
    pub fn secrets_read(&self) -> SecretNames {
        SecretNames::read_by(&(&self.kind, &self.env))
    }
}

impl JobSpec {
    /// The secrets that every step receives through the job's `env`, `container` or `defaults`.
    pub fn secrets_of_every_step(&self) -> SecretNames {
        let container = self.container.as_ref().map(|it| (&it.env, &it.options));
        let defaults = (&self.default_shell, &self.default_working_directory);
        SecretNames::read_by(&(&self.env, container, defaults))
    }

    /// Whether the job's `permissions` let it request identity tokens.
    pub fn has_identity(&self) -> bool {
        self.writable_scopes().any(|scope| scope == ID_TOKEN)
    }

    /// Whether the job's `permissions` declare that its forge token may write.
    pub fn declares_write_token(&self) -> bool {
        self.writable_scopes().any(|scope| scope != ID_TOKEN)
    }

    /// Whether `secret` is the forge token and must be withheld because the job has
    /// `permissions: {}`. Ephemeral runner jobs are exempt, because their forge restricts its own
    /// tokens.
    pub fn is_denied(&self, secret: &str) -> bool {
        secret.eq_ignore_ascii_case(TOKEN)
            && !self.kind().is_bridged()
            && self.permissions.as_ref().is_some_and(|scopes| scopes.is_empty())
    }

    /// Estimates the job's credentials before its steps are evaluated. `read` holds the secrets
    /// that the steps read. `renamed` is true if a calling job supplies the values of those
    /// secrets.
    pub fn credentials(&self, read: &SecretNames, renamed: bool) -> Option<Credentials> {
        let secrets = read.names.iter().flatten().filter(|name| !is_implicit(name));
        let mut secrets = BTreeSet::from_iter(secrets.cloned());
        let is_unknown = read.names.is_none() || renamed && !secrets.is_empty();
        let always = self.repeatable == Some(false) || self.has_identity() || is_unknown;
        secrets.extend(self.declares_write_token().then(|| TOKEN.to_lowercase()));
        (self.repeatable != Some(true) && (always || !secrets.is_empty()))
            .then_some(Credentials { always, secrets })
    }

    fn writable_scopes(&self) -> impl Iterator<Item = &str> {
        let scopes = self.permissions.iter().flatten();
        scopes.filter(|(_, level)| *level == Level::Write.as_str()).map(|(scope, _)| scope.as_str())
    }
}

/// Whether every job receives this secret without naming it. Implicit secrets do not count as
/// credentials, except for a forge token with declared write permissions.
pub fn is_implicit(secret: &str) -> bool {
    let implicit = [TOKEN, "ACTIONS_RUNNER_DEBUG", "ACTIONS_STEP_DEBUG"];
    implicit.iter().any(|name| secret.eq_ignore_ascii_case(name))
}

/// Whether an expression in any string of `texts` reads a secret, including `github.token`.
pub(crate) fn reads_secret(texts: &impl Serialize) -> bool {
    let texts = serde_json::json!(texts);
    let (mut secrets, mut github) = (Members::default(), Members::default());
    read_strings(&texts, "secrets", &mut secrets);
    read_strings(&texts, "github", &mut github);
    secrets != Members::default() || github.has("token")
}

fn read_strings(value: &serde_json::Value, context: &str, members: &mut Members) {
    let read = |value| read_strings(value, context, members);
    match value {
        serde_json::Value::Array(items) => items.iter().for_each(read),
        serde_json::Value::Object(map) => map.values().for_each(read),
        serde_json::Value::String(text) => members.read(text, false, context),
        _ => (),
    }
}
