//! axum extractors for the pages' handlers. Unlike axum's own extractors, they fail with an error
//! page.

use std::num::{NonZeroU64, ParseIntError};

use axum::extract::{FromRequestParts, Path};
use axum::http::request::Parts;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use steading_proto::v1;
use tonic::Status;

use super::{PageError, UserRequest};

/// The parameters in the path. An invalid parameter means that the page does not exist.
pub(super) struct Params<T>(pub(super) T);

/// A run's ID in a path: `7`, or `run-7` as the CLI prints it.
#[derive(Deserialize)]
#[serde(try_from = "String")]
pub(super) struct RunId(pub(super) u64);

/// The project that the path names, if the user can access it.
pub(super) struct Project(pub(super) v1::Project);

impl<S: Send + Sync> FromRequestParts<S> for UserRequest {
    type Rejection = PageError;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, PageError> {
        let user = head.extensions.get::<Self>().cloned();
        user.ok_or_else(|| Status::internal("the route has no authentication layer").into())
    }
}

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Params<T> {
    type Rejection = PageError;

    async fn from_request_parts(head: &mut Parts, state: &S) -> Result<Self, PageError> {
        let params = Path::<T>::from_request_parts(head, state).await;
        params.map(|Path(params)| Self(params)).map_err(|_| PageError::not_found())
    }
}

impl TryFrom<String> for RunId {
    type Error = ParseIntError;

    fn try_from(text: String) -> Result<Self, ParseIntError> {
        let id: NonZeroU64 = text.strip_prefix("run-").unwrap_or(&text).parse()?;
        Ok(Self(id.get()))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Project {
    type Rejection = PageError;

    async fn from_request_parts(head: &mut Parts, state: &S) -> Result<Self, PageError> {
        #[derive(Deserialize)]
        struct Name {
            project: String,
        }
        let user = UserRequest::from_request_parts(head, state).await?;
        let Params(name) = Params::<Name>::from_request_parts(head, state).await?;
        Ok(Self(user.project(&name.project).await?))
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::body::{Body, to_bytes};
    use axum::extract::Request;
    use axum::routing::get;
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn invalid_run_id_is_an_unknown_page() {
        let show = |Params(RunId(id)): Params<RunId>| async move { id.to_string() };
        let router: Router = Router::new().route("/{run}", get(show));
        let fetch = |path: &str| {
            router.clone().oneshot(Request::builder().uri(path).body(Body::empty()).unwrap())
        };
        for path in ["/7", "/run-7"] {
            let body = fetch(path).await.unwrap().into_body();
            assert_eq!(to_bytes(body, 8).await.unwrap(), "7", "{path}");
        }
        for path in ["/0", "/run-", "/x", "/-1", "/%FF"] {
            let response = fetch(path).await.unwrap();
            let code = response.extensions().get::<Status>().map(Status::code);
            assert_eq!(code, Some(tonic::Code::NotFound), "{path}");
        }
    }
}
