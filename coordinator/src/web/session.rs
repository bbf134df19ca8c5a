//! Authenticates web UI requests. `stead web` prints a single-use sign-in link, whose page shows
//! the user's name and a button that starts the web session.

use std::sync::Arc;

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Query, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use maud::html;
use steading_base::now_ms;
use steading_core::{SESSION_MS, WebSession};
use steading_model::Timestamp;
use steading_proto::v1;
use steading_proto::v1::visits_client::VisitsClient;
use tonic::Status;

use super::page::{Page, PageError, UserRequest};
use super::{Fields, WEB_SERVER_IDENTITY, WebServer, call, header_text, see_other, with_body};
use crate::auth::secret_hash;

/// Middleware that requires a web session. It passes a [`UserRequest`] to the handler, and renders
/// the page or error that the handler returns.
pub(super) async fn authenticate(
    State(server): State<Arc<WebServer>>,
    Query(query): Query<Fields>,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, body) = request.into_parts();
    let wants_json = query.get("json").is_some()
        || header_text(&head.headers, "accept").starts_with("application/json");
    let session = match server.find_session(&server.session_hash(&head.headers), false).await {
        Ok(Some(session)) => session,
        Ok(None) if wants_json => {
            let why = r#"{"error":"authentication required: send `Authorization: Bearer TOKEN`; run `stead web --token` to create a token"}"#;
            return with_body(StatusCode::UNAUTHORIZED, "application/json", why);
        }
        Ok(None) => return server.sign_in_page(&head),
        Err(status) => return Page::error(&status).respond(&server, None),
    };
    let user = UserRequest::new(server, &session, &query, wants_json);
    head.extensions.insert(user.clone());
    let response = next.run(Request::from_parts(head, body)).await;
    user.render(response)
}

/// Handles a sign-in link. Only a POST consumes the link, because chat applications and mail
/// filters fetch links automatically.
pub(super) async fn login(
    State(server): State<Arc<WebServer>>,
    method: Method,
    link: Result<Path<String>, PathRejection>,
    Query(query): Query<Fields>,
) -> Response {
    let link = link.map(|Path(link)| link).unwrap_or_default();
    let response = server.follow_link(&link, &query, method == Method::POST).await;
    response.unwrap_or_else(|PageError(status)| Page::error(&status).respond(&server, None))
}

pub(super) async fn logout(
    State(server): State<Arc<WebServer>>,
    headers: HeaderMap,
) -> Result<Response, PageError> {
    server.end_visit(server.session_hash(&headers), None).await?;
    server.with_cookie("/", "", 0)
}

impl WebServer {
    async fn follow_link(
        &self,
        link: &str,
        query: &Fields,
        is_post: bool,
    ) -> Result<Response, PageError> {
        let hash = secret_hash(link);
        let visit = self.find_session(&hash, true).await?;
        let visit = visit.ok_or_else(|| {
            Status::unauthenticated(
                "this sign-in link has expired or was already used; run `stead web` for a new one",
            )
        })?;
        if is_post {
            let secret = hex::encode(steading_base::random_bytes::<32>().map_err(Status::from)?);
            self.end_visit(hash, Some(secret_hash(&secret))).await?;
            return self.with_cookie(
                query.get("to").filter(|to| is_safe_path(to)).unwrap_or("/"),
                &secret,
                SESSION_MS / 1_000,
            );
        }
        let body = html! {
            h1 { "Sign in" }
            p { "This link signs you in as " strong { (visit.name) } " (" (visit.role) ") for 12 hours." }
            form method="post" { button.first autofocus { "Sign in as " (visit.name) } }
        };
        Ok(Page::new("Sign in", body).respond(self, None))
    }

    fn sign_in_page(&self, head: &Parts) -> Response {
        let is_change = head.method == Method::POST;
        // The path becomes part of a shell command, so it must be free of special characters.
        let to =
            Some(head.uri.path()).filter(|path| is_safe_path(path) && *path != "/" && !is_change);
        let body = html! {
            h1 { "Sign in" }
            p { "On a machine where " code { "stead" } " is set up for this farm, run:" }
            pre { "stead web" @if let Some(to) = to { " " (to) } }
            p { "Then open the sign-in link that the command prints." }
            p.quiet { "If you have no login yet, ask an admin for a join token and run " code { "stead login" } " first." }
        };
        Page { status: StatusCode::UNAUTHORIZED, ..Page::new("Sign in", body) }.respond(self, None)
    }

    /// The hash of the request's bearer token or session cookie, or an empty string without either.
    fn session_hash(&self, headers: &HeaderMap) -> String {
        let bearer = header_text(headers, "authorization").strip_prefix("Bearer ");
        bearer.or_else(|| self.cookie(headers)).map(secret_hash).unwrap_or_default()
    }

    async fn find_session(&self, hash: &str, is_link: bool) -> Result<Option<WebSession>, Status> {
        let replica = &self.events.replica;
        let find = || {
            replica
                .view()
                .web_session(hash, Timestamp::from_ms(now_ms()))
                .filter(|it| it.is_link == is_link)
                .cloned()
        };
        if !hash.is_empty() && find().is_none() {
            // The session may have just been created through another coordinator, so catch up with
            // the leader.
            let current = replica.read_barrier_anywhere().await;
            current
                .map_err(|_| Status::unavailable("the cluster has no leader; try again shortly"))?;
        }
        Ok(find())
    }

    async fn end_visit(&self, hash: String, session_hash: Option<String>) -> Result<(), Status> {
        let request = call(WEB_SERVER_IDENTITY, v1::EndVisitRequest { hash, session_hash });
        VisitsClient::new(self.channel.clone()).end_visit(request).await.map(drop)
    }

    /// The `__Host-` prefix prevents other hosts in the domain from setting the cookie.
    fn cookie_name(&self) -> &'static str {
        if self.is_https() { "__Host-steading" } else { "steading" }
    }

    fn cookie<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        let all = headers
            .get_all(header::COOKIE)
            .iter()
            .filter_map(|it| it.to_str().ok())
            .flat_map(|it| it.split(';'));
        all.filter_map(|it| it.trim().split_once('='))
            .find(|it| it.0 == self.cookie_name())
            .map(|it| it.1)
    }

    fn with_cookie(&self, to: &str, secret: &str, seconds: u64) -> Result<Response, PageError> {
        let (name, secure) = (self.cookie_name(), if self.is_https() { "; Secure" } else { "" });
        // With `SameSite=Strict`, every link from the forge would lead to the sign-in page.
        let cookie =
            format!("{name}={secret}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}");
        Ok(([(header::SET_COOKIE, cookie)], see_other(to)?).into_response())
    }
}

/// Whether `path` stays on this server and has no characters that are special to a shell.
fn is_safe_path(path: &str) -> bool {
    path.starts_with('/')
        && !path.contains("//")
        && path.bytes().all(|it| it.is_ascii_alphanumeric() || b"/-_.".contains(&it))
}
