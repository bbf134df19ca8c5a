//! `stead grant`: manages the permissions of clients in projects.

use serde_json::{Value, json};
use steading_core::ANY;
use steading_proto::v1;
use steading_proto::v1::projects_client::ProjectsClient;

use super::args::{Grant, GrantCommand, Grantee, Right};
use super::{print_table, right, rights, with_farm};
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{clean, date, row, table};

/// Lists, adds or removes grants.
///
/// # Errors
///
/// [`Failure`] if no farm is selected or the farm rejects the request.
pub(crate) async fn grant(Grant { verb, coordinated, json }: Grant) -> Result<(), Failure> {
    with_farm(&coordinated, async |farm| match verb {
        GrantCommand::List { project } => list(farm, project.unwrap_or_default(), json).await,
        GrantCommand::Add { of, right, vouch, yes } => {
            let right = match right {
                Right::Read => v1::Right::Read,
                Right::Run => v1::Right::Run,
                Right::Manage => v1::Right::Manage,
            };
            let request = v1::SetGrantRequest { right: right.into(), vouch, ..request(of) };
            let is_it = |it: &v1::Grant| {
                (&it.client, &it.project, it.right, it.vouch)
                    == (&request.client, &request.project, request.right, vouch)
            };
            if request.client == ANY && !yes {
                check_losses(&dry_run(farm, &request).await?, json)?;
            }
            let had = json && all(farm, String::new()).await?.iter().any(is_it);
            print_change(&request, &set(farm, &request).await?, json.then_some(!had))
        }
        GrantCommand::Remove { of, yes } => remove(farm, request(of), yes, json).await,
    })
    .await
}

/// A warning for `stead status` if every client can run workflows in every project.
pub(crate) async fn wildcard_warning(farm: &FarmHandle) -> Option<String> {
    // The warning is advisory, so an error must not fail `stead status`.
    let grants = all(farm, ANY.to_owned()).await.ok()?;
    let is_wildcard =
        |it: &v1::Grant| it.client == ANY && it.project == ANY && it.right() >= v1::Right::Run;
    grants.iter().any(is_wildcard).then(|| {
        "every user can run workflows in every project, and so read its secrets; give users \
         their own grants, then run `stead grant remove '*' --project '*'`"
            .to_owned()
    })
}

async fn all(farm: &FarmHandle, project: String) -> Result<Vec<v1::Grant>, Failure> {
    let request = v1::ListGrantsRequest { project };
    Ok(farm.request("list grants", &request, ProjectsClient::list_grants).await?.grants)
}

async fn list(farm: &FarmHandle, project: String, json: bool) -> Result<(), Failure> {
    let mut rows = vec![row(["NAME", "PROJECT", "PERMISSIONS", "BY", "SINCE"])];
    for it in all(farm, project).await? {
        if json {
            output::line(json!({
                "name": it.client, "project": it.project, "right": right(it.right()),
                "vouch": it.vouch, "by": it.by, "at_ms": it.at_ms,
            }))?;
        }
        let (may, since) = (rights(it.right(), it.vouch), date(it.at_ms));
        let day = since.split(' ').next().unwrap_or_default();
        rows.push(row([&it.client, &it.project, &may, &it.by, day]));
    }
    print_table(&rows, json, "no grants are visible to you")
}

async fn remove(
    farm: &FarmHandle,
    request: v1::SetGrantRequest,
    yes: bool,
    json: bool,
) -> Result<(), Failure> {
    let preview = dry_run(farm, &request).await?;
    if !preview.existed {
        return Err(Failure::usage(format!(
            "`{}` has no direct grant in project `{}`\n  \
             hint: `stead grant list` shows the existing grants",
            clean(&request.client),
            clean(&request.project)
        )));
    }
    if request.client == ANY && !yes {
        check_losses(&preview, json)?;
    }
    print_change(&request, &set(farm, &request).await?, json.then_some(true))
}

/// Fails with a list of the clients that would lose permissions, if there are any. A user who
/// changes the wildcard grant cannot otherwise see who depends on it.
fn check_losses(preview: &v1::SetGrantResponse, json: bool) -> Result<(), Failure> {
    match json {
        _ if preview.losses.is_empty() => return Ok(()),
        true => output::line(json!({ "changed": false, "losses": losses_json(preview) }))?,
        false => output::print(losses("WOULD KEEP", preview))?,
    }
    Err(Failure::usage(
        "the listed clients would lose permissions; nothing was changed\n  \
         hint: give them their own grants first with `stead grant add NAME run --project PROJECT`, \
         or pass --yes",
    ))
}

/// Prints the result of a grant change. `changed` is `Some` only for JSON output, and is true if
/// the grant differs from the previous one.
fn print_change(
    request: &v1::SetGrantRequest,
    answer: &v1::SetGrantResponse,
    changed: Option<bool>,
) -> Result<(), Failure> {
    let (name, project) = (clean(&request.client), clean(&request.project));
    let gives = request.right() != v1::Right::Unspecified;
    if gives && answer.name_is_new {
        let create = crate::ui::suggested_commands::command(&format!(
            "stead token create --role client --name {name}"
        ));
        eprintln_wrapped!(
            "note: no client has joined as `{name}` yet; the name is now reserved, so joining \
             requires a token for this name: `{create}`"
        );
    }
    if let Some(changed) = changed {
        return output::line(json!({
            "changed": changed, "name": name, "project": project, "right": right(request.right()),
            "vouch": request.vouch, "losses": losses_json(answer),
        }));
    }
    let who = if name == ANY { "every client".to_owned() } else { format!("`{name}`") };
    let of = if project == ANY { "all projects".to_owned() } else { format!("`{project}`") };
    match gives {
        true => output::line(format_args!(
            "granted {} to {who} in {of}",
            rights(request.right(), request.vouch)
        )),
        false => output::line(format_args!("removed the grant for {who} in {of}")),
    }?;
    if answer.losses.is_empty() {
        return Ok(());
    }
    output::line("these clients lost permissions as a result:")?;
    output::print(losses("KEEPS", answer))
}

fn losses(heading: &str, answer: &v1::SetGrantResponse) -> String {
    let loss = |it: &v1::Grant| {
        let project = if it.project == ANY { "(no recent runs)" } else { &it.project };
        row([&it.client, project, &rights(it.right(), false)])
    };
    let rows =
        std::iter::once(row(["NAME", "RAN IN", heading])).chain(answer.losses.iter().map(loss));
    table(&rows.collect::<Vec<_>>())
}

fn losses_json(answer: &v1::SetGrantResponse) -> Vec<Value> {
    let one = |it: &v1::Grant| json!({ "name": it.client, "project": it.project, "keeps": right(it.right()) });
    answer.losses.iter().map(one).collect()
}

fn request(Grantee { name, project }: Grantee) -> v1::SetGrantRequest {
    // Also accept the form `client/NAME`, which `stead deny` uses.
    let client = name.strip_prefix("client/").unwrap_or(&name).to_owned();
    v1::SetGrantRequest { client, project, ..Default::default() }
}

async fn set(
    farm: &FarmHandle,
    request: &v1::SetGrantRequest,
) -> Result<v1::SetGrantResponse, Failure> {
    farm.request("change the grant", request, ProjectsClient::set_grant).await
}

/// Previews the effect of a grant change without applying it.
async fn dry_run(
    farm: &FarmHandle,
    request: &v1::SetGrantRequest,
) -> Result<v1::SetGrantResponse, Failure> {
    set(farm, &v1::SetGrantRequest { dry_run: true, ..request.clone() }).await
}
