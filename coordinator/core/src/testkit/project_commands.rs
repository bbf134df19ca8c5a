//! Scenario commands for projects, grants, secrets and restores.

use steading_model::{ProjectId, Right, Trust};

use super::{Options, Stage, id, name};
use crate::{
    ANY, NewValue, ProjectChange, ProjectKey, Proposal, Rights, State, Tenancy, ValueKind,
};

pub(super) fn proposal(
    state: &State,
    command: &str,
    words: &[&str],
    options: &Options<'_>,
) -> Proposal {
    let limit = |name| options.named.contains_key(name).then(|| options.number(name, 0) as u32);
    let by = name(options.text("by", "local"));
    match command {
        "restore" => Proposal::RestoreCluster { cluster_id: String::new(), held: true, age_ms: 0 },
        "deny" => Proposal::Deny { subject: words[0].into(), reason: String::new(), by },
        "resume" => Proposal::Resume,
        "level" => Proposal::SetFeatureLevel { level: id(words[0]) },
        "project" => Proposal::OpenProject { name: name(words[0]) },
        "set" => Proposal::ChangeProject {
            project: key(state, words[0], options),
            change: ProjectChange {
                repositories: options.named.get("repository").map(|it| vec![(*it).to_owned()]),
                trusted_refs: None,
                isolates_regular_runs: None,
                forks_off: options.named.get("forks").map(|forks| *forks == "off"),
                slots: limit("slots"),
                queued: limit("queued"),
                requests: limit("requests"),
                kept: limit("kept"),
            },
            by,
        },
        "remove-project" => Proposal::RemoveProject { project: key(state, words[0], options) },
        // `grant NAME PROJECT RIGHT|none [vouch]`
        "grant" => {
            let mut rights = [Right::Read, Right::Run, Right::Manage].into_iter();
            let right = rights.find(|right| right.to_string() == words[2]);
            Proposal::SetGrant {
                client: words[0].into(),
                project: (words[1] != ANY).then(|| key(state, words[1], options)),
                rights: right.map(|right| Rights { right, vouch: options.flag("vouch") }),
                by,
            }
        }
        // `secret PROJECT NAME [trusted-only|remove] [bytes=N]`
        "secret" => Proposal::SetValue {
            project: key(state, words[0], options),
            kind: ValueKind::Secret,
            name: words[1].into(),
            value: (!options.flag("remove")).then(|| NewValue {
                bytes: vec![7; options.number("bytes", 1) as usize],
                trusted_only: options.flag("trusted-only"),
                repeatable: options.flag("repeatable"),
            }),
            by,
        },
        other => panic!("no verb `{other}`"),
    }
}

/// Builds a run's project ID and trust level from options such as `admit … trust=own ref=topic`.
pub(super) fn tenancy(state: &State, options: &Options<'_>) -> Option<Tenancy> {
    let mut all = [Trust::Foreign, Trust::Own, Trust::Trusted].into_iter();
    let trust = all.find(|trust| trust.to_string() == options.text("trust", ""))?;
    let project = key(state, options.text("project", "p"), options).id;
    // Without `by=`, no client has attested to a trusted run's ref and commit, as with `stead run`.
    let vouched = trust == Trust::Trusted && !options.text("by", "").is_empty();
    Some(Tenancy::new(project, trust, vouched, options.text("ref", "main")))
}

pub(super) fn show(Stage { state, .. }: &Stage, words: &[&str]) -> String {
    let list = |items: Vec<String>| if items.is_empty() { "none".into() } else { items.join(" ") };
    match words[0] {
        "rights" => match state.rights(words[1], words[2]) {
            Some(Rights { right, vouch }) => {
                format!("{right}{}", if vouch { " vouch" } else { "" })
            }
            None => "none".into(),
        },
        "secrets" => {
            let run = state.run(id(words[1])).expect("a run");
            list(state.secrets_of(run).map(|(_, name, _)| name.to_owned()).collect())
        }
        "projects" => {
            list(state.projects().map(|it| format!("{}@{}", it.name, it.id.counter())).collect())
        }
        "not-kept" => {
            list(state.runs_to_retire(id(words[1]), 100).iter().map(ToString::to_string).collect())
        }
        other => panic!("nothing to show of `{other}`"),
    }
}

/// The key of the named project. The option `number=N` selects an earlier project with the same
/// name.
pub(super) fn key(state: &State, project: &str, options: &Options<'_>) -> ProjectKey {
    let name = name(project);
    let number = state.projects.get(&name).map_or(0, |it| it.id.counter());
    ProjectKey { id: ProjectId::from_counter(options.number("number", number)), name }
}
