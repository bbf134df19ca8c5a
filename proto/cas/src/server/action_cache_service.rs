//! The `ActionCache` service.

use steading_base::now_ms;
use steading_base::off_thread;
use steading_model::limits::BATCH_BYTES_MAX;
use steading_model::{Digest, DigestFunction};
use steading_proto::reapi::action_cache_server::ActionCache as Service;
use steading_proto::v1::results_server::Results;
use steading_proto::{digest_function, reapi, v1};
use tonic::{Request, Response, Status};

use super::access::{GuardedStore, WritePermit, checked_instance};
use super::required;
use crate::action_cache::BATCH_LOOKUP_MAX;
use crate::action_entry::ActionEntry;
use crate::hash::digest_of;
use crate::store::{Store, StoreError};
use crate::tiered_store::TieredStore;
use crate::transport::repeated_fields;
use crate::tree::wire_digest;

/// Maximum size of an `Action` message that the server parses.
const ACTION_BYTES_MAX: u64 = 4 << 20;

/// Serves action results from the scopes that each request's instance name maps to.
#[derive(Clone, Debug)]
pub struct ActionCacheService {
    pub(super) guarded: GuardedStore,
}

#[tonic::async_trait]
impl Service for ActionCacheService {
    #[tracing::instrument(name = "action.get", skip_all)]
    async fn get_action_result(
        &self,
        request: Request<reapi::GetActionResultRequest>,
    ) -> Result<Response<reapi::ActionResult>, Status> {
        let (_, sender, mut request) = request.into_parts();
        let function = digest_function(request.digest_function)?;
        let action = required("action_digest", request.action_digest.as_ref())?;
        let found =
            self.guarded.find_result(&sender, &request.instance_name, function, &action).await?;
        let Some((front, mut entry)) = found else {
            return Err(Status::not_found(format!("no cached result for action `{action}`")));
        };
        request.inline_output_files.sort_unstable();
        let inlined = inlined(&request, &entry.result);
        if inlined.is_empty() {
            return Ok(entry.into_response());
        }
        let _pin = front.fetch(function, &inlined).await?;
        off_thread(move || {
            inline(front.store(), function, &request, &mut entry.result)?;
            Ok(entry.into_response())
        })
        .await
    }

    #[tracing::instrument(name = "action.update", skip_all)]
    async fn update_action_result(
        &self,
        request: Request<reapi::UpdateActionResultRequest>,
    ) -> Result<Response<reapi::ActionResult>, Status> {
        let (_, sender, request) = request.into_parts();
        let instance = checked_instance(&request.instance_name)?;
        let function = digest_function(request.digest_function)?;
        let action = required("action_digest", request.action_digest.as_ref())?;
        let WritePermit { scope, writer, run, hermetic_only, is_cached_step: is_of_step } =
            self.guarded.access.authorize_write(&sender, instance, &action).await?;
        let result = request
            .action_result
            .ok_or_else(|| Status::invalid_argument("`action_result` is missing"))?;
        for file in result.output_files.iter().filter(|file| !file.contents.is_empty()) {
            if wire_digest(file.digest.as_ref()).ok() != Some(digest_of(function, &file.contents)) {
                let why = format!("the `contents` of `{}` do not match its digest", file.path);
                return Err(Status::invalid_argument(why));
            }
        }
        let front = self.guarded.store_for_scope(&scope);
        let platform = match is_of_step {
            true => platform_of(&front, function, action).await?,
            false => reapi::Platform::default(),
        };
        let property = |name: &str| {
            let found = platform.properties.iter().find(|property| property.name == name);
            found.map_or("", |property| property.value.as_str())
        };
        if hermetic_only && (property("isolation"), property("network")) != ("enforced", "none") {
            return Err(Status::permission_denied(format!(
                "cannot write action `{action}` to `{instance}`: runs that are not trusted may \
                 only write actions whose platform properties declare the enforced sandbox and no \
                 network"
            )));
        }
        let (isolation, written_ms) = (property("isolation").to_owned(), now_ms());
        let entry = ActionEntry { result: result.clone(), writer, written_ms, run, isolation };
        front.put_action(&scope.name, function, &action, entry).await?;
        Ok(Response::new(result))
    }
}

impl Results for ActionCacheService {
    #[tracing::instrument(name = "action.find", skip_all)]
    async fn find_results(
        &self,
        request: Request<v1::FindResultsRequest>,
    ) -> Result<Response<v1::FindResultsResponse>, Status> {
        let (_, sender, request) = request.into_parts();
        let scopes = self
            .guarded
            .access
            .read_scopes(&sender, checked_instance(&request.instance_name)?)
            .await?;
        if request.action_digests.len() > BATCH_LOOKUP_MAX {
            let why = format!("a request may ask for at most {BATCH_LOOKUP_MAX} results");
            return Err(Status::invalid_argument(why));
        }
        let wanted: Result<Vec<Digest>, _> =
            request.action_digests.iter().map(|action| action.parse()).collect();
        let mut wanted = wanted
            .map_err(|why| Status::invalid_argument(format!("invalid `action_digests`: {why}")))?;
        let mut results = Vec::new();
        for scope in scopes {
            let mut found =
                self.guarded.store_for_scope(&scope).find(&scope.name, wanted.clone()).await?;
            found.retain(|(_, entry)| self.guarded.access.trusts(entry));
            wanted.retain(|action| found.iter().all(|(found, _)| found != action));
            results.extend(found.into_iter().map(|(action, entry)| entry.into_found(&action)));
        }
        Ok(Response::new(v1::FindResultsResponse { results }))
    }
}

/// Returns the platform properties in the action's `Action` message. A missing or invalid message
/// yields no properties instead of an error, because the build tool moon 2.5.5 stores other data
/// under an action's digest.
async fn platform_of(
    front: &TieredStore,
    function: DigestFunction,
    action: Digest,
) -> Result<reapi::Platform, Status> {
    if action.size > ACTION_BYTES_MAX {
        return Ok(reapi::Platform::default());
    }
    let (_pin, store) = (front.fetch(function, &[action]).await?, front.store().clone());
    let bytes = off_thread(move || store.get(function, &action)).await?;
    let bytes = bytes.filter(|it| {
        repeated_fields::charged_bytes(&it[..], repeated_fields::ACTION, ACTION_BYTES_MAX as usize)
            .is_ok()
    });
    let action = bytes.and_then(|bytes| <reapi::Action as prost::Message>::decode(bytes).ok());
    Ok(action.and_then(|action| action.platform).unwrap_or_default())
}

/// Returns the digests of the outputs that the client requested inline.
/// `request.inline_output_files` must be sorted.
fn inlined(request: &reapi::GetActionResultRequest, result: &reapi::ActionResult) -> Vec<Digest> {
    let stdout = result.stdout_digest.as_ref().filter(|_| request.inline_stdout);
    let stderr = result.stderr_digest.as_ref().filter(|_| request.inline_stderr);
    let files = result.output_files.iter();
    let files = files.filter(|file| request.inline_output_files.binary_search(&file.path).is_ok());
    let wanted = stdout.into_iter().chain(stderr).chain(files.flat_map(|file| &file.digest));
    let digests = wanted.filter_map(|digest| wire_digest(Some(digest)).ok());
    digests.filter(|digest| digest.size <= BATCH_BYTES_MAX as u64).collect()
}

/// Copies the requested outputs into `result`, up to the batch size limit.
/// `request.inline_output_files` must be sorted.
fn inline(
    store: &Store,
    function: DigestFunction,
    request: &reapi::GetActionResultRequest,
    result: &mut reapi::ActionResult,
) -> Result<(), StoreError> {
    let mut bytes_left = BATCH_BYTES_MAX as u64;
    let mut read = |digest: Option<&reapi::Digest>| -> Result<Vec<u8>, StoreError> {
        let Ok(digest) = wire_digest(digest) else { return Ok(Vec::new()) };
        if digest.size > bytes_left {
            return Ok(Vec::new());
        }
        let bytes = store.get(function, &digest)?.unwrap_or_default();
        bytes_left -= bytes.len() as u64;
        Ok(bytes.into())
    };
    if request.inline_stdout && result.stdout_raw.is_empty() {
        result.stdout_raw = read(result.stdout_digest.as_ref())?;
    }
    if request.inline_stderr && result.stderr_raw.is_empty() {
        result.stderr_raw = read(result.stderr_digest.as_ref())?;
    }
    for file in &mut result.output_files {
        if file.contents.is_empty() && request.inline_output_files.binary_search(&file.path).is_ok()
        {
            file.contents = read(file.digest.as_ref())?;
        }
    }
    Ok(())
}
