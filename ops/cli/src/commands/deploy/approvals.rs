//! `stead approve` for deployment requests, and `stead person`, which manages the approvers'
//! identities.

use std::io::{self, IsTerminal as _};

use steading_base::now_ms;
use steading_proto::json::json_of;
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;
use steading_proto::v1::vote_request::Word as Wire;

use super::args::{Aliases, DecisionArgs, Person, PersonCommand};
use super::{list_environments, print, request_number};
use crate::args::ProjectArgs;
use crate::farm_handle::{FarmHandle, run_id};
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::{count, date};

/// Shows a deployment request, or the open requests of a run, and submits the user's decision on
/// exactly the requests that were shown.
pub(crate) async fn vote(
    what: &str,
    commit: Option<String>,
    word: DecisionArgs,
    of: ProjectArgs,
) -> Result<(), Failure> {
    let (farm, DecisionArgs { digest, yes, withdraw, reject, emergency, sign_off }) =
        (FarmHandle::farm(&of.coordinated).await?, word);
    let (decision, reason, verb) = match (reject, emergency) {
        (Some(reason), _) => (Wire::Reject, reason, "reject"),
        (_, Some(reason)) => (Wire::Emergency, reason, "declare an emergency for"),
        _ if withdraw => (Wire::Withdraw, String::new(), "withdraw your approval of"),
        _ if sign_off => (Wire::SignOff, String::new(), "sign off on"),
        _ => (Wire::Approve, String::new(), "approve"),
    };
    let (run, number) = if what.starts_with("run-") {
        (run_id(what)?.counter(), 0)
    } else {
        (0, request_number(what)?)
    };
    let is_selected = |it: &v1::DeployRequest| {
        (it.kind == "emergency") == sign_off
            && (it.number == number || run > 0 && it.run_id == run && it.stage != "deploys")
    };
    let all = list_environments(&farm, &of.project).await?;
    // When approving a whole run, skip requests that need no approvals. Those requests are waiting
    // for another condition.
    let selected =
        all.iter().flat_map(|it| it.requests.iter().map(move |request| (&it.name, request)));
    let selected = Vec::from_iter(selected.filter(|it| {
        is_selected(it.1) && (run == 0 || decision != Wire::Approve || it.1.approvals_needed > 0)
    }));
    if selected.is_empty() {
        return Err(Failure::usage(format!(
            "project `{0}` has no request to {verb} that matches {what}\n  \
             hint: `stead environment list --project {0}` lists its open requests; --project \
             selects another project",
            of.project
        )));
    }
    for (environment, it) in &selected {
        describe(environment, it)
            .iter()
            .for_each(|line| eprintln!("{}", crate::ui::text::clean(line)));
        let fits = |given: &Option<String>, own: &str| {
            let given = given.as_deref().map(|it| it.trim_start_matches("sha256:"));
            let own = own.trim_start_matches("sha256:");
            given.is_none_or(|it| it.len() >= 7 && own.starts_with(it))
        };
        if !fits(&digest, &it.subject)
            || !fits(&commit, &it.commit)
            || !fits(&commit, it.release.as_ref().map_or(&it.commit, |it| &it.commit))
        {
            return Err(Failure::usage(format!(
                "request-{} does not match the given --digest or --commit (a prefix must have at \
                 least 7 characters)",
                it.number
            )));
        }
    }
    let is_sure = yes
        || digest.is_some()
        || commit.is_some()
        || matches!(decision, Wire::Withdraw | Wire::Reject);
    if !is_sure
        && !confirmed(&format!("{verb} {}", count(selected.len() as u64, "request"))).await?
    {
        return Err(Failure::usage(
            "not confirmed, so nothing was changed\n  \
             hint: pass `--yes` or `--digest DIGEST` to skip the confirmation prompt",
        ));
    }
    for (environment, it) in selected {
        let request = v1::VoteRequest {
            project: of.project.clone(),
            request: it.number,
            subject: it.subject.clone(),
            word: decision.into(),
            reason: reason.clone(),
        };
        let all = farm
            .request(&format!("{verb} the request"), &request, PromotionClient::vote)
            .await?
            .environments;
        let after = all
            .iter()
            .flat_map(|it| &it.requests)
            .find(|one| one.number == it.number && one.kind == it.kind);
        let status_text = match after {
            Some(it) if it.kind == "change" => {
                format!("has {} of {} approvals", it.approved_by.len(), it.approvals_needed)
            }
            Some(it) if it.stage == "asks" => format!("is still waiting: {}", it.lacks.join("; ")),
            Some(it) => format!("can proceed; follow it with `stead watch run-{}`", it.run_id),
            None if decision == Wire::SignOff => "is signed off".to_owned(),
            None if it.kind == "change" && decision == Wire::Approve => {
                format!("is approved: {}", it.rules)
            }
            None if decision == Wire::Reject => "is rejected".to_owned(),
            None => "is closed".to_owned(),
        };
        match of.json {
            true => output::line(
                serde_json::json!({"number": it.number, "environment": environment, "request": after.map(json_of)}),
            )?,
            false => print([format!("request-{} {status_text}", it.number)])?,
        }
    }
    Ok(())
}

/// Lists the approvers, or adds or removes the identities that are linked to one approver.
pub(crate) async fn person(Person { verb, coordinated, json }: Person) -> Result<(), Failure> {
    let farm = FarmHandle::farm(&coordinated).await?;
    let set = async |person: v1::Person| {
        farm.request("list or update persons", &person, PromotionClient::set_person)
            .await
            .map(|it| it.persons)
    };
    let (mut all, adds) =
        (set(v1::Person::default()).await?, matches!(verb, PersonCommand::Add(_)));
    if let PersonCommand::Add(Aliases { name, cert, forge, mail })
    | PersonCommand::Remove(Aliases { name, cert, forge, mail }) = verb
    {
        let of_kind = |kind: &str, all: Vec<String>| {
            Vec::from_iter(all.iter().map(|it| {
                format!("{kind}:{}", if kind == "cert" { it.clone() } else { it.to_lowercase() })
            }))
        };
        let named =
            [of_kind("cert", cert), of_kind("forge", forge), of_kind("mail", mail)].concat();
        let known = all.iter().find(|it| it.name == name);
        let mut aliases = known.map(|it| it.aliases.clone()).unwrap_or_default();
        match named.iter().find(|it| !aliases.contains_key(*it)) {
            _ if adds && named.is_empty() => {
                return Err(Failure::usage("pass at least one of --cert, --forge and --mail"));
            }
            _ if adds => aliases.extend(named.into_iter().map(|it| (it, 0))),
            _ if known.is_none() => {
                return Err(Failure::usage(format!("person `{name}` not found")));
            }
            Some(other) => {
                return Err(Failure::usage(format!(
                    "person `{name}` has no linked identity `{other}`"
                )));
            }
            None => aliases.retain(|alias, _| !named.is_empty() && !named.contains(alias)),
        }
        all = set(v1::Person { name: name.clone(), aliases }).await?;
        all.retain(|it| it.name == name);
        if all.is_empty() && json {
            output::line(serde_json::json!({ "name": name, "removed": true }))?;
        }
    } else if all.is_empty() && !json {
        print(["no persons yet; add one with `stead person add NAME --cert NAME --mail ADDRESS`"
            .to_owned()])?;
    }
    for it in &all {
        let mut aliases = Vec::from_iter(it.aliases.iter().map(|(alias, from)| {
            if *from > now_ms() && alias.starts_with("cert:") {
                format!("{alias} (can approve from {} UTC)", date(*from))
            } else {
                alias.clone()
            }
        }));
        aliases.sort();
        if json {
            output::line(json_of(it))?
        } else {
            print([format!("{}: {}", it.name, aliases.join(", "))])?
        }
    }
    Ok(())
}

/// Formats the details of a deployment request for an approver.
pub(super) fn describe(environment: &str, it: &v1::DeployRequest) -> Vec<String> {
    let run = if it.run_id > 0 { format!(", run-{}", it.run_id) } else { String::new() };
    let mut lines =
        vec![format!("request-{} for {environment}: {}{run}, {}", it.number, it.kind, stage(it))];
    let mut add_field = |name: &str, text: &str| {
        lines.extend((!text.trim().is_empty()).then(|| format!("  {name:10} {text}")))
    };
    add_field("job", &it.job_name);
    if let Some(release) = &it.release {
        let v1::Release { name, trust, run_id, image, .. } = release;
        add_field("release", &format!("{name} (trust: {trust}), built by run-{run_id} {image}"));
        add_field("digest", release.digest.trim_start_matches("sha256:"));
        add_field("commit", &format!("{:.8} {}", release.commit, release.title));
        add_field("passed", &release.passed.join(", "));
        if !release.not_passed.is_empty() {
            let jobs = release.not_passed.join(", ");
            add_field("other jobs", &format!("{jobs} (not finished, skipped or failed)"));
        }
    }
    if it.release.as_ref().is_none_or(|release| release.commit != it.commit) {
        let name = if it.release.is_some() { "scripts" } else { "commit" };
        add_field(name, &format!("{:.8} {}", it.commit, it.title));
    }
    add_field("workflow", &it.given);
    add_field("live now", &format!("{:.8}", it.live_commit));
    it.commits.iter().for_each(|commit| add_field("new commit", commit));
    add_field("compare", &it.compare_url);
    add_field("rules", &it.rules);
    add_field(
        "warning",
        if it.one_way {
            "the rollout sets `returns: false`, so it cannot be rolled back"
        } else {
            ""
        },
    );
    add_field("emergency", &it.emergency);
    add_field("approved", &it.approved_by.join(", "));
    it.lacks.iter().for_each(|lack| add_field("waiting", lack));
    lines
}

/// The stage of a deployment request, as shown in text output.
pub(super) fn stage(request: &v1::DeployRequest) -> &str {
    match request.stage.as_str() {
        "asks" => "pending",
        "waits" => "waiting for its turn",
        "deploys" => "deploying",
        other => other,
    }
}

/// Prompts for confirmation. Returns `false` without prompting if stdin is not a terminal.
async fn confirmed(what: &str) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        return Ok(false);
    }
    eprint!("{what}? [y/N] ");
    let line = steading_base::blocking(|| io::stdin().lines().next())
        .await
        .map_err(anyhow::Error::from)?;
    Ok(line.and_then(Result::ok).is_some_and(|it| ["y", "yes"].contains(&it.trim())))
}
