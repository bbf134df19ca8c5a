//! `stead runs`: lists runs, newest first.

use serde_json::{Value, json};
use steading_model::RunId;
use steading_proto::json::json_with;
use steading_proto::v1;

use crate::args;
use crate::client::services::Pipelines;
use crate::env::non_empty_env_var;
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::{clean, date, duration, row, table_with_optional_columns};

/// Prints the runs as a table or as JSON.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable.
pub(crate) async fn run(args: args::Runs) -> Result<(), Failure> {
    let farm = FarmHandle::new(&args.coordinated).await?;
    let project = args.project.unwrap_or_else(|| {
        let project = project_from_environment(&farm);
        if !project.is_empty() {
            let name = clean(&project);
            output::eprint_wrapped(format!(
                "note: showing project `{name}`; for all projects, pass `--project ''`\n"
            ));
        }
        project
    });
    let arguments = farm.farm_options.clone();
    let (runs, newest) = farm
        .run_and_stop(async |farm| {
            let runs = list(farm, &project, args.limit).await?;
            if runs.is_empty() && !["", "default"].contains(&&*project) {
                // Report an unknown project as an error, as other commands do.
                crate::commands::setup::projects::get_project(farm, &project).await?;
            }
            let newest = if farm.is_local() { list(farm, "", 1).await?.pop() } else { None };
            Ok((runs, newest))
        })
        .await?;
    if args.json {
        runs.iter().try_for_each(|run| {
            // Among local runs, only the latest can be retried.
            let can_retry = newest.as_ref().is_none_or(|it| it.run_id == run.run_id);
            output::line(as_json(run, &arguments, can_retry))
        })
    } else if runs.is_empty() {
        let of = if project.is_empty() { "" } else { " in this project" };
        output::line(format_args!("no runs{of} yet"))
    } else {
        output::print(as_table(&runs))
    }
}

/// Fetches the newest runs of a project, without their jobs. An empty `project` means all projects
/// that the caller may read.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable.
async fn list(farm: &FarmHandle, project: &str, page_size: u32) -> Result<Vec<v1::Run>, Failure> {
    let project = project.to_owned();
    fetch_runs(farm, v1::ListRunsRequest { project, page_size, ..Default::default() }).await
}

/// Fetches up to `request.page_size` runs, using several requests if necessary.
pub(crate) async fn fetch_runs(
    farm: &FarmHandle,
    mut request: v1::ListRunsRequest,
) -> Result<Vec<v1::Run>, Failure> {
    let limit = usize::try_from(request.page_size).unwrap_or(usize::MAX);
    let mut runs = Vec::new();
    loop {
        let page = farm.request("list the runs", &request, Pipelines::list_runs).await?;
        runs.extend(page.runs);
        if runs.len() >= limit || page.next_page_token.is_empty() {
            runs.truncate(limit);
            return Ok(runs);
        }
        request.page_token = page.next_page_token;
    }
}

/// Returns `named` if it is set, and otherwise the ID of the latest run.
///
/// # Errors
///
/// [`Failure`] if there are no runs or the farm is unreachable.
pub(crate) async fn run_or_latest(
    farm: &FarmHandle,
    named: Option<RunId>,
) -> Result<RunId, Failure> {
    if let Some(id) = named {
        return Ok(id);
    }
    let project = project_from_environment(farm);
    let of = if project.is_empty() {
        String::new()
    } else {
        format!(" in project `{}`", clean(&project))
    };
    let run = list(farm, &project, 1).await?.pop();
    let run = run.ok_or_else(|| Failure::usage(format!("there are no runs{of} yet")))?;
    let id = RunId::from_counter(run.run_id);
    let on = if farm.is_local() { "" } else { " on the farm" };
    output::eprint_wrapped(format!("note: using {id}, the latest run{of}{on}\n"));
    Ok(id)
}

/// The value of `STEADING_PROJECT`. Empty if the variable is unset or the runs are local.
fn project_from_environment(farm: &FarmHandle) -> String {
    non_empty_env_var("STEADING_PROJECT").filter(|_| !farm.is_local()).unwrap_or_default()
}

fn as_table(runs: &[v1::Run]) -> String {
    let mut rows = vec![row([
        "RUN",
        "STATE",
        "PROJECT",
        "WORKFLOW",
        "EVENT",
        "REF",
        "STARTED BY",
        "TRUST",
        "CREATED (UTC)",
        "DURATION",
        "LINK",
        "TITLE",
    ])];
    let has_projects = runs.iter().any(|run| run.project != "default");
    for run in runs {
        let file = run.file.rsplit('/').next().unwrap_or_default();
        let took_ms = run.finished_ms.checked_sub(run.began_ms()).filter(|_| run.finished_ms > 0);
        let name = if run.name == run.file { file } else { &run.name };
        rows.push(row([
            &RunId::from_counter(run.run_id).to_string(),
            if run.waiting { "waiting" } else { run.state_name() },
            if has_projects { &run.project } else { "" },
            &if run.part.is_empty() { name.to_owned() } else { format!("{name} (partial)") },
            &run.event_name,
            run.r#ref.strip_prefix("refs/heads/").unwrap_or(&run.r#ref),
            &run.principal,
            &run.trust_name().filter(|_| run.trust() != v1::Trust::Own).unwrap_or_default(),
            &date(run.created_ms),
            &took_ms.map_or("-".to_owned(), duration),
            run.link().unwrap_or_default(),
            &run.title,
        ]));
    }
    // On a narrow terminal, first drop the columns that have the same value in every row, unless
    // that value marks untrusted runs.
    let is_uniform = |head: &&str| {
        let at = rows[0].iter().position(|it| it == head).unwrap_or_default();
        rows[1..].iter().all(|row| row[at] == rows[1][at] && !row[at].starts_with("foreign"))
    };
    let mut spare = Vec::from_iter(["STARTED BY", "TRUST", "EVENT"].into_iter().filter(is_uniform));
    spare.extend([
        "TITLE",
        "EVENT",
        "CREATED (UTC)",
        "DURATION",
        "REF",
        "STARTED BY",
        "PROJECT",
        "TRUST",
        "LINK",
    ]);
    table_with_optional_columns(&rows, &spare)
}

/// Formats one run for `--json` output. `arguments` is [`FarmHandle::farm_options`].
fn as_json(run: &v1::Run, arguments: &str, can_retry: bool) -> Value {
    let verbs = match run.conclusion() {
        v1::Conclusion::Unspecified if run.cancelling => ["watch", "cancel --force"],
        v1::Conclusion::Unspecified => ["watch", "cancel"],
        v1::Conclusion::Failure | v1::Conclusion::Cancelled if can_retry => ["watch", "retry"],
        _ => ["logs", "explain"],
    };
    let next = verbs.map(|verb| format!("stead {verb}{arguments} run-{}", run.run_id));
    json_with(run, json!({"next": next}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_render_as_table_and_json() {
        let run = v1::Run {
            run_id: 7,
            project: "default".to_owned(),
            name: "ci".to_owned(),
            trust: v1::Trust::Own.into(),
            event_name: "push".to_owned(),
            r#ref: "refs/heads/main".to_owned(),
            conclusion: v1::Conclusion::Failure.into(),
            created_ms: 951_782_400_000,
            finished_ms: 951_782_401_500,
            ..Default::default()
        };
        let running = v1::Run { run_id: 8, conclusion: 0, finished_ms: 0, ..run.clone() };
        assert_eq!(
            as_table(&[running, run.clone()]),
            "RUN    STATE    WORKFLOW  EVENT  REF   CREATED (UTC)        DURATION\n\
             run-8  running  ci        push   main  2000-02-29 00:00:00  -\n\
             run-7  failure  ci        push   main  2000-02-29 00:00:00  1.5s\n"
        );
        let json = as_json(&run, "", true);
        assert_eq!(json["run"], "run-7");
        assert_eq!((&json["state"], &json["trust"]), (&"failure".into(), &"own".into()));
        let untrusted = v1::Run {
            project: "shop".to_owned(),
            principal: "client:ada".to_owned(),
            trust: v1::Trust::Foreign.into(),
            ..run
        };
        let want = "run-7  failure  shop     ci        push   main  client:ada  foreign  2000";
        assert!(as_table(&[untrusted]).contains(want));
    }
}
