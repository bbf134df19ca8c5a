//! Scenario commands for environments, approvals, releases and rollouts. They all use the project
//! `p`. A release digest is `sha256:` followed by a word repeated eight times.

use std::sync::Arc;

use steading_model::Timestamp;

use super::{Options, Stage, digest, duration_ms, id, name, project_commands};
use crate::{
    CommitSource, DeployOrder, NewDeploy, NewRelease, Phase, Policy, Promotion, Proposal,
    RolloutStatus, Word,
};

pub(super) fn proposal(stage: &Stage, command: &str, words: &[&str]) -> Option<Proposal> {
    let (state, options) = (&stage.state, &Options::read(words));
    let (project, by) =
        (project_commands::key(state, "p", options), name(options.text("by", "local")));
    let vote = |word| {
        let request = id(words[0]);
        let found = state.deploy_requests(project.id).find(|it| it.0 == request);
        let subject = found.map_or("", |it| state.subject_of(project.id, it.1));
        let subject = options.named.get("shown").map_or_else(|| subject.into(), |it| sha256(it));
        let by = name(options.text("by", "local"));
        Promotion::Vote { project: project.clone(), request, subject, word, by }
    };
    let reason = "the shop is down".to_owned();
    let change = match command {
        // `person NAME [ALIAS+ALIAS]`
        "person" => {
            let own = format!("cert:{}", words[0]);
            let aliases = list(options.plain.get(1).copied().unwrap_or(&own))
                .filter(|it| it != "none")
                .collect();
            Promotion::SetPerson { name: words[0].into(), aliases, by }
        }
        "environment" => {
            let now = state.environment(project.id, words[0]).map_or(0, |it| it.revision);
            let (revision, policy) =
                (options.number("on", now), (!options.flag("remove")).then(|| policy(options)));
            Promotion::SetEnvironment { project, name: words[0].into(), revision, policy, by }
        }
        "approve" => vote(Word::Approve),
        "withdraw" => vote(Word::Withdraw),
        "reject" => vote(Word::Reject { reason }),
        "emergency" => vote(Word::Emergency { reason }),
        "sign-off" => vote(Word::SignOff),
        // `review [open=UNTIL|no]`
        "review" => {
            let until = options.named.get("open").map(|it| match *it {
                "no" => Timestamp::default(),
                until => Timestamp::from_ms(1_000_000 + duration_ms(until)),
            });
            let open =
                state.windows_wanted().filter_map(|(key, it)| Some(((key, it.revision), until?)));
            Promotion::Review { open: open.collect() }
        }
        // `made LEASE NAME WORD`
        "made" => {
            let (name, image, source) = (words[1].into(), String::new(), source(options));
            let (files, statement) = (Some(digest(words[2])), digest("statement"));
            let release = NewRelease {
                name,
                digest: sha256(words[2]),
                image,
                files,
                sboms: None,
                statement,
                source,
            };
            Promotion::RecordRelease { lease: stage.lease(words[0]), release: Arc::new(release) }
        }
        // `phase LEASE COUNT PHASE [old=WORD]`
        "phase" => {
            let lease = stage.lease(words[0]);
            let known = state.rollout_of(lease.work.job).map(|it| it.status.old.clone());
            let known = options.named.get("old").map(|it| sha256(it)).or(known);
            let [old_handle, new_handle, why, by_hand] = [const { String::new() }; 4];
            let (phase, weight, old) =
                (phase(words[2]), options.number("weight", 0) as u32, known.unwrap_or_default());
            let standing = RolloutStatus {
                phase,
                step: 0,
                weight,
                old,
                old_handle,
                new_handle,
                why,
                manual_command: by_hand,
            };
            Promotion::RecordPhase {
                lease,
                count: id(words[1]),
                one_way: options.flag("one-way"),
                standing,
            }
        }
        "settle" => Promotion::SettleRollout {
            project,
            request: id(words[0]),
            serves_new: words[1] == "new",
            by,
        },
        _ => return None,
    };
    Some(change.into())
}

/// Builds a job's deployment settings from these flags: `to=ENVIRONMENT`, `release=NAME` or
/// `digest=WORD`, `rolls`, `one-way`, `beside`, `order=WHO` or `back=WHO`, `supersede`,
/// `author=ALIAS` and `ref=BRANCH`.
pub(super) fn deploy(options: &Options<'_>) -> Option<Arc<NewDeploy>> {
    let order = |key, is_return| {
        let by = name(options.named.get(key)?);
        Some(DeployOrder { by, is_rollback: is_return, supersede: options.flag("supersede") })
    };
    let release = options.named.get("digest").map(|it| sha256(it));
    Some(Arc::new(NewDeploy {
        environment: (*options.named.get("to")?).to_owned(),
        release: release.unwrap_or_else(|| options.text("release", "").into()),
        source: source(options),
        rolls_out: options.flag("rolls"),
        irreversible: options.flag("one-way"),
        creates_environment: false,
        is_auxiliary: options.flag("beside"),
        description: String::new(),
        order: order("order", false).or_else(|| order("back", true)),
    }))
}

/// `show live ENVIRONMENT` prints the deployment history, oldest first, and the latest rollout.
/// `show trail N` prints the last N audit records.
pub(super) fn show(Stage { state, .. }: &Stage, words: &[&str]) -> String {
    if words[0] == "trail" {
        let mut last = Vec::from_iter(
            state.audit_records().rev().take(id(words[1])).map(|it| it.1.action.as_str()),
        );
        last.reverse();
        return last.join(" ");
    }
    let project = project_commands::key(state, "p", &Options::read(&[])).id;
    let Some(target) = state.target(project, words[1], "app") else { return "nothing".into() };
    let word =
        |digest: &str| digest["sha256:".len()..][..(digest.len() - "sha256:".len()) / 8].to_owned();
    let stays = target
        .history
        .iter()
        .map(|it| word(&it.digest) + if it.rolled_back { "(returned)" } else { "" });
    let rollout = target
        .rollout
        .iter()
        .map(|it| format!("[{} {:?}]", word(&it.new.digest), it.status.phase).to_lowercase());
    Vec::from_iter(stays.chain(rollout)).join(" ")
}

fn policy(options: &Options<'_>) -> Policy {
    let after = options.named.get("after").and_then(|it| it.split_once(':'));
    Policy {
        refs: list(options.text("refs", "")).map(|it| format!("refs/heads/{it}")).collect(),
        after: after.map(|(name, time)| (name.to_owned(), duration_ms(time))).into_iter().collect(),
        jobs: list(options.text("jobs", "")).collect(),
        approvals: options.number("approvals", 0) as u32,
        approvers: list(options.text("of", "")).collect(),
        wait_ms: duration_ms(options.text("wait", "0s")),
        freezes: list(options.text("closed", "")).map(|it| it.replace('_', " ")).collect(),
        workflow: String::new(),
    }
}

fn source(options: &Options<'_>) -> CommitSource {
    let (git_ref, author) = (
        format!("refs/heads/{}", options.text("ref", "main")),
        options.text("author", "mail:dev").into(),
    );
    CommitSource { git_ref, commit: "c0ffee".into(), author, ..CommitSource::default() }
}

fn phase(word: &str) -> Phase {
    use Phase::{
        Checking, Live, Observing, Returned, Returning, Shifting, Stopped, Stuck, Watching,
    };
    let all = [Observing, Shifting, Checking, Watching, Returning, Live, Returned, Stopped, Stuck];
    all.into_iter().find(|it| format!("{it:?}").eq_ignore_ascii_case(word)).expect("a phase")
}

fn list(text: &str) -> impl Iterator<Item = String> {
    text.split('+').filter(|it| !it.is_empty()).map(str::to_owned)
}

fn sha256(word: &str) -> String {
    format!("sha256:{}", word.repeat(8))
}
