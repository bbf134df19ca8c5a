//! `stead notify`: manages the outgoing webhooks that report a project's runs.

use serde_json::json;
use steading_proto::json::json_of;
use steading_proto::v1;
use steading_proto::v1::events_client::EventsClient;

use super::args::{Notify, NotifyCommand};
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::{clean, row};

/// Adds, lists or removes webhooks.
pub(crate) async fn notify(Notify { verb, of }: Notify) -> Result<(), Failure> {
    let (farm, project) = (FarmHandle::farm(&of.coordinated).await?, of.project.clone());
    let request = match verb {
        NotifyCommand::List => return list(&farm, project, of.json).await,
        NotifyCommand::Remove { name } => {
            v1::SetWebhookRequest { project, name, ..Default::default() }
        }
        NotifyCommand::Add { name, url, on, refs, body } => {
            let url = if url == "-" { steading_base::read_text(std::io::stdin())? } else { url };
            if url.trim().is_empty() {
                return Err(Failure::usage("the webhook URL is empty"));
            }
            v1::SetWebhookRequest { project, name, url, on, refs, body: body.unwrap_or_default() }
        }
    };
    let secret =
        farm.request("update the webhook", &request, EventsClient::set_webhook).await?.secret;
    match (of.json, secret.is_empty()) {
        (true, true) => output::line(json!({"name": request.name, "secret": "", "removed": true})),
        (true, false) => output::line(json!({"name": request.name, "secret": secret})),
        (false, true) => output::line(format_args!("removed webhook `{}`", request.name)),
        (false, false) => {
            eprintln!(
                "webhook `{}` will be notified on: {}\nuse this secret to verify its signatures \
                 (Standard Webhooks):",
                request.name,
                request.on.join(", ")
            );
            output::line(secret)
        }
    }
}

async fn list(farm: &FarmHandle, project: String, as_json: bool) -> Result<(), Failure> {
    let request = v1::ListWorkflowsRequest { project };
    let all =
        farm.request("list the webhooks", &request, EventsClient::list_webhooks).await?.webhooks;
    let mut rows = vec![row(["WEBHOOK", "HOST", "ON", "REFS", "WAITING", "LAST DELIVERY"])];
    // A delivery for an audit event has no run.
    let run = |id: u64| (id > 0).then(|| format!("run-{id}"));
    for it in &all {
        let last = it.deliveries.iter().find(|it| it.state != "waits").map(|it| {
            format!(
                "{} {} ({})",
                run(it.run_id).as_deref().unwrap_or("audit event"),
                it.state,
                it.answer
            )
        });
        let waiting = it.deliveries.iter().filter(|it| it.state == "waits").count();
        rows.push(row([
            &it.name,
            &it.host,
            &it.on.join(","),
            &it.refs.join(","),
            &waiting.to_string(),
            &last.unwrap_or_default(),
        ]));
        if as_json {
            output::line(json_of(it))?;
        }
    }
    if !as_json {
        output::table(&rows, &["REFS", "ON"], "no webhooks yet; see `stead notify add --help`")?;
        all.iter().filter(|it| !it.problem.is_empty()).try_for_each(|it| {
            output::line(format_args!("- {}: {}", it.name, clean(&it.problem)))
        })?;
    }
    Ok(())
}
