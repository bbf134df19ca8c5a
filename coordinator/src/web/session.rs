//! Authenticates web UI requests. `stead web` prints a single-use sign-in link, whose page shows
//! the user's name and a button that starts the web session.

use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, StatusCode};
use maud::html;
use steading_base::now_ms;
use steading_core::{SESSION_MS, WebSession};
use steading_model::Timestamp;
use steading_proto::v1;
use steading_proto::v1::visits_client::VisitsClient;
use tonic::Status;

use super::page::{Page, UserRequest};
use super::{Fields, Response, WEB_SERVER_IDENTITY, WebServer, bytes_response, call, see_other};
use crate::auth::secret_hash;

impl WebServer {
    /// Authenticates a request and renders its page. `form` is set for POST requests, which change
    /// state.
    pub(super) async fn handle_page(
        &self,
        head: &Parts,
        path: &[&str],
        (query, form): (Fields, Option<Fields>),
    ) -> Response {
        let mut visitor = None;
        let answer = async {
            if let ["login", link] = path {
                return self.login(link, &query, form.is_some()).await;
            }
            let text =
                |name| head.headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
            let secret = text(header::AUTHORIZATION)
                .strip_prefix("Bearer ")
                .or_else(|| self.cookie(&head.headers));
            let wants_json =
                query.get("json").is_some() || text(header::ACCEPT).starts_with("application/json");
            let hash = secret.map(secret_hash).unwrap_or_default();
            let Some(visit) = self.find_session(&hash, false).await? else {
                let why = r#"{"error":"authentication required: send `Authorization: Bearer TOKEN`; run `stead web --token` to create a token"}"#;
                return Ok(match wants_json {
                    true => {
                        bytes_response(StatusCode::UNAUTHORIZED, "application/json", why.into())
                    }
                    false => self.sign_in_page(head, form.is_some()),
                });
            };
            if path == ["logout"] && form.is_some() {
                self.end_visit(hash, None).await?;
                return self.with_cookie("/", "", 0);
            }
            visitor
                .insert(UserRequest::new(self, &visit, &query, wants_json))
                .route(path, &query, form.as_ref())
                .await
        };
        let answer = answer.await;
        answer.unwrap_or_else(|status| match visitor {
            Some(visitor) => visitor.error_response(&status),
            None => Page::error(&status).respond(self, None),
        })
    }

    /// Handles a sign-in link. Only a POST consumes the link, because chat applications and mail
    /// filters fetch links automatically.
    async fn login(&self, link: &str, query: &Fields, is_post: bool) -> Result<Response, Status> {
        let hash = secret_hash(link);
        let visit = self.find_session(&hash, true).await?;
        let visit = visit.ok_or_else(|| {
            Status::unauthenticated(
                "this sign-in link has expired or was already used; run `stead web` for a new one",
            )
        })?;
        if is_post {
            let secret = hex::encode(steading_base::random_bytes::<32>()?);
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

    fn sign_in_page(&self, head: &Parts, is_change: bool) -> Response {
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

    fn with_cookie(&self, to: &str, secret: &str, seconds: u64) -> Result<Response, Status> {
        let (name, secure) = (self.cookie_name(), if self.is_https() { "; Secure" } else { "" });
        // With `SameSite=Strict`, every link from the forge would lead to the sign-in page.
        let cookie =
            format!("{name}={secret}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}");
        let mut response = see_other(to)?;
        response
            .headers_mut()
            .extend(HeaderValue::from_str(&cookie).map(|it| (header::SET_COOKIE, it)));
        Ok(response)
    }
}

/// Whether `path` stays on this server and has no characters that are special to a shell.
fn is_safe_path(path: &str) -> bool {
    path.starts_with('/')
        && !path.contains("//")
        && path.bytes().all(|it| it.is_ascii_alphanumeric() || b"/-_.".contains(&it))
}
