//! `stead environment`: manages deployment environments and their rules.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;
use steading_model::parse_duration_s;
use steading_proto::json::json_of;
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;
use steading_proto::v1::rollout::Phase;
use steading_proto::v1::vote_request::Word;

use super::approvals::{describe, stage};
use super::args::{Environment, EnvironmentCommand};
use super::{list_environments, print, request_number};
use crate::args::ProjectArgs;
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{date, row, table_with_optional_columns};

/// An environment's definition in a YAML file for `stead environment apply`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct EnvironmentFile {
    name: String,
    refs: Vec<String>,
    after: BTreeMap<String, String>,
    jobs: Vec<String>,
    approvals: Option<Approvals>,
    wait: Option<String>,
    closed: Vec<String>,
    workflow: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Approvals {
    count: Option<String>,
    of: Vec<String>,
}

/// Lists, shows, changes or removes environments.
pub(crate) async fn environment(Environment { verb, of }: Environment) -> Result<(), Failure> {
    let farm = FarmHandle::farm(&of.coordinated).await?;
    let find = async |name: &str| {
        let all = list_environments(&farm, &of.project).await?;
        all.into_iter().find(|it| it.name == name.to_lowercase()).ok_or_else(|| {
            Failure::usage(format!("project `{}` has no environment `{name}`", of.project))
        })
    };
    match verb {
        EnvironmentCommand::List => list(&list_environments(&farm, &of.project).await?, &of),
        EnvironmentCommand::Show { name } => show(&find(&name).await?, &of),
        EnvironmentCommand::Add { name } => match find(&name).await {
            Ok(it) if it.policy != Some(v1::Policy::default()) => Err(Failure::usage(format!(
                "environment `{name}` already exists and has rules\n  \
                 hint: change the rules with `stead environment apply`"
            ))),
            Err(failure @ Failure::Farm(_)) => Err(failure),
            Ok(_) | Err(_) => apply(&farm, &of, name, Some(v1::Policy::default())).await,
        },
        EnvironmentCommand::Remove { name } => {
            apply(&farm, &of, find(&name).await?.name, None).await
        }
        EnvironmentCommand::Apply { files } => {
            let read = |file: &Path| {
                read(file).map_err(|why| Failure::usage(format!("{}: {why}", file.display())))
            };
            for (name, policy) in
                files.iter().map(|it| read(it)).collect::<Result<Vec<_>, _>>()?.concat()
            {
                apply(&farm, &of, name, Some(policy)).await?;
            }
            Ok(())
        }
        EnvironmentCommand::Settle { request, serves } => {
            let word = if serves == "new" { Word::ServesNew } else { Word::ServesOld }.into();
            let request = v1::VoteRequest {
                project: of.project.clone(),
                request: request_number(&request)?,
                word,
                ..Default::default()
            };
            let all = farm.request("resolve the stuck rollout", &request, PromotionClient::vote);
            list(&all.await?.environments, &of)
        }
    }
}

async fn apply(
    farm: &FarmHandle,
    of: &ProjectArgs,
    name: String,
    policy: Option<v1::Policy>,
) -> Result<(), Failure> {
    let name = name.to_lowercase();
    // The project may not exist yet. The next request creates the project if the caller is allowed
    // to.
    let known = match list_environments(farm, &of.project).await {
        Err(Failure::Usage(_)) => None,
        all => Some(all?),
    };
    let before = known.iter().flatten().find(|it| it.name == name);
    let request = v1::ApplyEnvironmentRequest {
        project: of.project.clone(),
        name: name.clone(),
        policy,
        revision: before.map_or(0, |it| it.revision),
    };
    let all = farm
        .request("change the environment", &request, PromotionClient::apply_environment)
        .await?
        .environments;
    if known.is_none() {
        crate::commands::setup::projects::warn_possible_typo(&of.project);
    }
    let after = all.iter().find(|it| it.name == name);
    if of.json {
        return output::line(
            after.map_or_else(|| serde_json::json!({"name": name, "removed": true}), json_of),
        );
    }
    let Some(after) = after else {
        return print([format!("removed environment `{name}` from project `{}`", of.project)]);
    };
    let unknown = after
        .policy
        .iter()
        .flat_map(|it| it.after_ms.keys())
        .filter(|other| all.iter().all(|it| it.name != **other));
    unknown.for_each(|other| {
        eprintln_wrapped!(
            "warning: nothing can be deployed to `{name}` until environment `{other}` from its \
             `after` rule exists"
        )
    });
    let done = match before.map(|it| it.revision) {
        None => "created",
        Some(revision) if revision == after.revision => "unchanged",
        Some(_) => "updated",
    };
    let change = after.requests.iter().find(|it| it.kind == "change").map(|it| {
        format!(
            "request-{0} proposes this change: {1}\n  {2} of the environment's approvers must run \
             `stead approve request-{0} --project {3}`",
            it.number, it.rules, it.approvals_needed, of.project
        )
    });
    print(
        [format!("environment `{name}` {done}: {}", after.rules)]
            .into_iter()
            .chain(change.iter().flat_map(|it| it.lines().map(str::to_owned))),
    )
}

fn read(file: &Path) -> Result<Vec<(String, v1::Policy)>, String> {
    let text = steading_base::read_text_file(file).map_err(|it| it.to_string())?;
    let all = match steading_workflow::yaml_to_json_strings(&text)? {
        Value::Array(all) => all,
        one => vec![one],
    };
    let ms = |text: &str| {
        parse_duration_s(text).and_then(|it| it.checked_mul(1_000)).ok_or_else(|| {
            format!("invalid duration `{text}`: expected a value such as 0s, 10m, 2h or 1d")
        })
    };
    let one = |it: Value| {
        let hint =
            |error| format!("{error}\n  hint: `stead environment apply --help` shows an example");
        let EnvironmentFile { name, refs, after, jobs, approvals, wait, closed, workflow } =
            serde_json::from_value(it).map_err(hint)?;
        let after_ms = after
            .into_iter()
            .map(|(name, time)| Ok((name, ms(&time)?)))
            .collect::<Result<_, String>>()?;
        let (count, approvers) = approvals
            .map_or(("0".to_owned(), Vec::new()), |it| (it.count.unwrap_or("1".to_owned()), it.of));
        let approvals = count
            .parse()
            .map_err(|_| format!("invalid `count`: expected a number, found `{count}`"))?;
        let wait_ms = wait.as_deref().map_or(Ok(0), ms)?;
        let policy =
            v1::Policy { refs, after_ms, jobs, approvals, approvers, wait_ms, closed, workflow };
        if name.is_empty() { Err("`name` is missing".to_owned()) } else { Ok((name, policy)) }
    };
    all.into_iter().map(one).collect()
}

fn list(all: &[v1::Environment], of: &ProjectArgs) -> Result<(), Failure> {
    if of.json {
        return all.iter().try_for_each(|it| output::line(json_of(it)));
    }
    if all.is_empty() {
        return print([
            "no environments yet; create one with `stead environment add NAME` or `stead \
             environment apply FILE`"
                .to_owned(),
        ]);
    }
    let (mut rows, mut notes) =
        (vec![row(["ENVIRONMENT", "RELEASE", "LIVE", "COMMIT", "SINCE (UTC)"])], Vec::new());
    for it in all {
        let live = Vec::from_iter(
            it.targets.iter().filter_map(|target| Some((&target.name, target.history.first()?))),
        );
        rows.extend(live.iter().map(|(name, stay)| {
            row([
                &it.name,
                name,
                &format!("{:.19}", stay.digest),
                &format!("{:.8}", stay.commit),
                &date(stay.since_ms),
            ])
        }));
        rows.extend(live.is_empty().then(|| row([&it.name, "", "", "", ""])));
        let rollouts =
            it.targets.iter().filter_map(|target| Some((&target.name, target.rollout.as_ref()?)));
        notes.extend(
            rollouts.filter(|it| it.1.phase() != Phase::Live).map(|(name, rollout)| {
                format!("- {}, {name}: {}", it.name, rollout_status(rollout))
            }),
        );
        let open = it.requests.iter().filter(|it| it.stage != "deploys");
        notes.extend(open.map(|one| {
            format!(
                "- {}: request-{} ({}) {}",
                it.name,
                one.number,
                one.release.as_ref().map_or(&one.kind, |it| &it.name),
                stage(one)
            )
        }));
    }
    output::print(table_with_optional_columns(&rows, &["COMMIT"]))?;
    print(notes)
}

fn show(it: &v1::Environment, of: &ProjectArgs) -> Result<(), Failure> {
    if of.json {
        return output::line(json_of(it));
    }
    let mut lines = vec![it.name.clone()];
    lines.extend(
        it.rules.split("; ").chain(it.notes.iter().map(String::as_str)).map(|it| format!("  {it}")),
    );
    for request in &it.requests {
        lines.push(String::new());
        lines.extend(describe(&it.name, request));
    }
    for target in &it.targets {
        lines.extend([String::new(), target.name.clone()]);
        for rollout in target.rollout.iter().filter(|it| it.phase() != Phase::Live) {
            lines.push(format!("  {}", rollout_status(rollout)));
            if rollout.phase() == Phase::Stuck {
                lines.push(match (&*rollout.by_hand, rollout.weight) {
                    ("", 0) => {
                        "  check on your platform which release is serving, and route all traffic \
                         to one release"
                            .to_owned()
                    }
                    ("", weight) => format!(
                        "  the last traffic shift was to {weight}%; check on your platform which \
                         release is serving, and route all traffic to one release"
                    ),
                    (command, _) => format!("  run manually: {command}"),
                });
                lines.push(format!(
                    "  then run `stead environment settle request-{} --serves old` (or `new`), or \
                     run `stead rollback {} {}`",
                    rollout.request, it.name, target.name
                ));
            }
        }
        for (place, stay) in target.history.iter().enumerate() {
            let word = match place {
                0 => "live",
                _ if stay.returned => "rolled back",
                _ => "previous",
            };
            lines.push(format!(
                "  {word:11} {:.19} {} {:.8} {:.18}",
                stay.digest,
                date(stay.since_ms),
                stay.commit,
                stay.title
            ));
        }
    }
    print(lines)
}

fn rollout_status(it: &v1::Rollout) -> String {
    let word = match it.phase() {
        Phase::Returning => "rolling back".to_owned(),
        Phase::Returned => "rolled back".to_owned(),
        phase => phase.as_str_name().trim_start_matches("PHASE_").to_lowercase(),
    };
    let weight = if matches!(it.phase(), Phase::Shifting | Phase::Checking | Phase::Watching) {
        format!(" at {}%", it.weight)
    } else {
        String::new()
    };
    format!("{:.19} {word}{weight}{}{}", it.new, if it.why.is_empty() { "" } else { ": " }, it.why)
}
