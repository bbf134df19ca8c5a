//! `stead token`, `stead deny` and `stead allow`: manage join tokens and the deny list.

use steading_base::now_ms;
use steading_proto::tls::JoinToken;
use steading_proto::v1;
use steading_proto::v1::identities_client::IdentitiesClient;
use tonic::{Code, Status};

use crate::args::values::duration_ms;
use crate::args::{self, TokenCommand, TokenRole};
use crate::client::context;
use crate::client::coordinators::{Coordinators, discover_endpoints};
use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, precondition_failure};
use crate::commands::operate::cluster::coordinator_command;
use crate::commands::remote::door;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{self, count, date, row};

/// Creates, lists or revokes join tokens.
///
/// # Errors
///
/// [`Failure`] if no farm is selected or the farm rejects the request.
pub(crate) async fn run(args: args::Token) -> Result<(), Failure> {
    match args.verb {
        TokenCommand::Create(args) => create(args).await,
        TokenCommand::List(args) => list(args).await,
        TokenCommand::Revoke(mut args) => {
            // Accept a whole token as well as an ID, so that a user can paste a leaked token. Strip
            // the secret, so that only the ID is sent and printed.
            args.id.truncate(args.id.find('.').unwrap_or(args.id.len()));
            let request = v1::RevokeTokenRequest { id: args.id.clone() };
            let (farm, what) = (connect_to_farm(&args.farm)?, "revoke the token");
            let all = farm
                .request(what, &v1::ListTokensRequest {}, IdentitiesClient::list_tokens)
                .await?;
            let revoked =
                farm.call(FIRST_RESPONSE_TIMEOUT, &request, IdentitiesClient::revoke_token);
            removal_result(what, all.tokens.iter().any(|it| it.id == args.id), revoked.await)?;
            let message = format!("revoked token {}", args.id);
            output::done(args.json, &args.id, "revoked", message)
        }
    }
}

async fn create(mut args: args::TokenCreate) -> Result<(), Failure> {
    if args.for_cache.is_some() {
        args.role = TokenRole::Client;
    }
    let role = match args.role {
        TokenRole::Agent => v1::Role::Agent,
        TokenRole::Client => v1::Role::Client,
        TokenRole::Admin => v1::Role::Admin,
        TokenRole::Coordinator => v1::Role::Coordinator,
    };
    if args.pool.is_some() && role != v1::Role::Agent {
        return Err(Failure::usage(
            "--pool only applies to agent tokens\n  hint: omit --pool, or pass --role agent",
        ));
    }
    let request = v1::CreateTokenRequest {
        role: role.into(),
        pool: args.pool.clone().unwrap_or_default(),
        name: args.name.clone().unwrap_or_default(),
        uses: args.uses,
        ttl_ms: duration_ms(&args.ttl, 1, "15m, 12h or 7d")?,
    };
    // Retrying is safe. A lost response leaves an extra token, but nobody knows that token's
    // secret.
    let farm = connect_to_farm(&args.farm)?;
    let made = farm.request("create a token", &request, IdentitiesClient::create_token).await?;
    if !args.json {
        output::line(&made.token)?;
    }
    // List all coordinators, so that the new member can fail over. If the lookup fails, print a
    // placeholder, because the token is valid anyway.
    let is_person = matches!(args.role, TokenRole::Client | TokenRole::Admin);
    let all = discover_endpoints(&farm, is_person).await;
    let farm = if all.is_empty() { "https://HOST:PORT".to_owned() } else { all.join(",") };
    let mut line = join_command(args.role, args.name.as_deref(), &made.token, &farm);
    if let Some(pool) = args.pool {
        let foreign = if steading_model::is_untrusted_pool(&pool) { " --foreign" } else { "" };
        line = format!("{line} --pool {pool}{foreign}");
    }
    if args.json {
        let id = made.token.parse().ok().map(|token: JoinToken| token.id);
        let mut object = serde_json::json!({ "token": made.token, "id": id, "expires_ms": made.expires_ms, "join": line.replace(&made.token, "TOKEN") });
        if args.for_cache.is_some() {
            object["lines"] = door::tool_settings(&made.token).into();
        }
        return output::line(object);
    }
    if args.for_cache.is_some() {
        // Print the long build tool settings before the instructions, so that the instructions stay
        // on the screen.
        eprintln!("{}", door::tool_settings(&made.token));
    }
    eprintln!(
        "the token allows {} and expires in {}; to join, run:\n  {line}",
        count(args.uses.into(), "use"),
        args.ttl
    );
    match args.role {
        TokenRole::Coordinator => eprintln_wrapped!("{}", args::SAME_OPTIONS_NOTE),
        TokenRole::Agent | TokenRole::Client | TokenRole::Admin => (),
    }
    if let Some(project) = &args.for_cache {
        let name = args.name.as_deref().unwrap_or("NAME");
        eprintln!(
            "  stead door --project {project}\nunless the project is open to every user, first grant \
             a permission:\n  stead grant add {name} run --project {project}   # or `read`, for \
             read-only cache access\nwhile `stead door` is running, build tools can use the cache \
             with the settings above"
        );
    }
    Ok(())
}

/// The command with which the token's recipient joins the farm.
fn join_command(role: TokenRole, name: Option<&str>, token: &str, farm: &str) -> String {
    let name = name.map(|name| format!(" --name {name}")).unwrap_or_default();
    match role {
        TokenRole::Agent => {
            format!("stead agent --join {token}{name} --coordinator {farm} --data-dir DIR")
        }
        TokenRole::Client | TokenRole::Admin => {
            let name = if name.is_empty() { " --name NAME" } else { &name };
            format!("stead login --token {token}{name} --coordinator {farm}")
        }
        TokenRole::Coordinator => coordinator_command(farm, Some(token)),
    }
}

async fn list(args: args::TokenList) -> Result<(), Failure> {
    let (farm, request) = (connect_to_farm(&args.farm)?, v1::ListTokensRequest {});
    let listed = farm.request("list the tokens", &request, IdentitiesClient::list_tokens).await?;
    let mut rows =
        vec![row(["TOKEN", "ROLE", "USES LEFT", "EXPIRES IN", "POOL", "NAME", "BY", "JOINED"])];
    for token in listed.tokens {
        let left = text::duration(token.expires_ms.saturating_sub(now_ms()));
        let role = token.role().as_str_name().trim_start_matches("ROLE_").to_lowercase();
        if args.json {
            output::line(serde_json::json!({
                "id": token.id, "role": role, "pool": token.pool, "name": token.name,
                "uses_left": token.uses_left, "expires_ms": token.expires_ms,
                "created_by": token.created_by, "joined": token.joined,
            }))?;
        }
        let (uses, joined) = (token.uses_left.to_string(), token.joined.join(", "));
        rows.push(row([
            &token.id,
            &role,
            &uses,
            &left,
            &token.pool,
            &token.name,
            &token.created_by,
            &joined,
        ]));
    }
    if !args.json {
        output::table(&rows, &["POOL", "NAME", "BY"], "no tokens")?;
    }
    Ok(())
}

/// Adds an identity or a certificate to the deny list, or prints the deny list.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or rejects the request.
pub(crate) async fn deny(args: args::Deny) -> Result<(), Failure> {
    let Some(subject) = args.subject.filter(|_| !args.list) else {
        return list_denials(&args.farm, args.json).await;
    };
    let request =
        v1::DenyRequest { subject: subject.clone(), reason: args.reason, force: args.force };
    let denied = connect_to_farm(&args.farm)?
        .call(FIRST_RESPONSE_TIMEOUT, &request, IdentitiesClient::deny)
        .await;
    denied.map_err(|status| precondition_failure("deny access", status))?;
    output::done(args.json, &subject, "denied", format!("denied access for {subject}"))?;
    if subject.starts_with("serial:") {
        eprintln_wrapped!(
            "hint: only this certificate is denied, and an older certificate for the same key \
             still works; to block the key, deny the identity by name (ROLE/NAME)"
        );
    }
    Ok(())
}

async fn list_denials(farm: &args::Farm, json: bool) -> Result<(), Failure> {
    let (farm, request) = (connect_to_farm(farm)?, v1::ListDenialsRequest {});
    let listed = farm
        .request("list the denied identities", &request, IdentitiesClient::list_denials)
        .await?;
    if json {
        return listed.denials.iter().try_for_each(|v1::Denial { subject, by, at_ms, reason }| {
            output::line(serde_json::json!({ "subject": subject, "by": by, "at_ms": at_ms, "reason": reason }))
        });
    }
    let mut rows = vec![row(["DENIED", "BY", "SINCE (UTC)", "REASON"])];
    let all = listed.denials.iter();
    rows.extend(all.map(|it| row([&it.subject, &it.by, &date(it.at_ms), &it.reason])));
    output::table(&rows, &[], "no denied identities")
}

/// Removes an entry from the deny list.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or rejects the request.
pub(crate) async fn allow(args: args::Allow) -> Result<(), Failure> {
    let request = v1::AllowRequest { subject: args.subject.clone() };
    let (farm, what) = (connect_to_farm(&args.farm)?, "restore access");
    let all =
        farm.request(what, &v1::ListDenialsRequest {}, IdentitiesClient::list_denials).await?;
    let short = format!("/{}", args.subject);
    let is_meant = |it: &v1::Denial| it.subject == args.subject || it.subject.ends_with(&short);
    let allowed = farm.call(FIRST_RESPONSE_TIMEOUT, &request, IdentitiesClient::allow);
    removal_result(what, all.denials.iter().any(is_meant), allowed.await)?;
    let is_agent = args.subject.rsplit('/').nth(1) == Some("agent");
    let next = if is_agent { "; restart the agent if it has exited" } else { "" };
    output::done(
        args.json,
        &args.subject,
        "allowed",
        format!("restored access for {}{next}", args.subject),
    )
}

fn connect_to_farm(farm: &args::Farm) -> Result<Coordinators, Failure> {
    Ok(context::require(farm)?.coordinators)
}

/// Interprets the response to a removal. `NotFound` counts as success if the entry existed
/// beforehand, because the request may have been retried after it succeeded.
fn removal_result<T>(
    what: &str,
    existed_before: bool,
    answer: Result<T, Status>,
) -> Result<(), Failure> {
    match answer {
        Err(status) if existed_before && status.code() == Code::NotFound => Ok(()),
        answer => answer.map(drop).map_err(|status| precondition_failure(what, status)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_command_matches_the_role() {
        for (role, name, want) in [
            (
                TokenRole::Agent,
                Some("a"),
                "stead agent --join T --name a --coordinator https://c:7 --data-dir DIR",
            ),
            (
                TokenRole::Client,
                None,
                "stead login --token T --name NAME --coordinator https://c:7",
            ),
            (
                TokenRole::Coordinator,
                None,
                "stead coordinator --data-dir DIR --listen https://HOST:PORT \
                 --object-store DIR|URL --join https://c:7 --token T",
            ),
        ] {
            assert_eq!(join_command(role, name, "T", "https://c:7"), want);
        }
    }

    #[test]
    fn not_found_is_success_only_if_the_entry_existed() {
        let check = |existed_before, code| {
            removal_result::<()>("", existed_before, Err(Status::new(code, ""))).is_ok()
        };
        assert!(check(true, Code::NotFound));
        assert!(!check(false, Code::NotFound) && !check(true, Code::Unavailable));
    }
}
