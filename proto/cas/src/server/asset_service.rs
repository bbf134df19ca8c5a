//! The Remote Asset API, implemented only as an index: a fetch returns an asset that was pushed
//! under the same URI and qualifiers. The server never downloads anything.
//!
//! Each asset is stored as the result of a synthetic action. Assets therefore follow the same
//! storage, trust and garbage collection rules as other results.

use bazel_remote_apis::build::bazel::remote::asset::v1 as asset;
use bazel_remote_apis::google::protobuf::Timestamp;
use steading_base::now_ms;
use steading_model::{Digest, DigestFunction};
use steading_proto::{digest_function, google_rpc, reapi};
use tonic::{Code, Extensions, Request, Response, Status};

use super::access::{GuardedStore, WritePermit, checked_instance};
use super::required;
use crate::action_entry::ActionEntry;
use crate::hash::digest_of;

/// Maximum number of URIs in one request.
const URIS_MAX: usize = 16;

/// The output path of the asset itself in the stored result. The other outputs are the blobs and
/// directories that the asset references.
const ASSET_PATH: &str = "asset";

/// The Remote Asset API's `Fetch` and `Push` services.
#[derive(Clone, Debug)]
pub struct AssetService(pub(super) GuardedStore);

/// The fields of a request that identify an asset.
struct AssetKey {
    instance: String,
    uris: Vec<String>,
    qualifiers: Vec<asset::Qualifier>,
    function: i32,
    is_directory: bool,
}

/// Builds an [`AssetKey`] from any of the four request types.
macro_rules! named {
    ($request:ident, $is_directory:expr) => {
        AssetKey {
            instance: $request.instance_name,
            uris: $request.uris,
            qualifiers: $request.qualifiers,
            function: $request.digest_function,
            is_directory: $is_directory,
        }
    };
}

impl AssetKey {
    /// Computes the synthetic action digest for each URI.
    fn actions(&self) -> Result<(DigestFunction, Vec<Digest>), Status> {
        // BuildStream 2.8.1 probes the service with a request that has no URIs. On any error other
        // than INVALID_ARGUMENT, it builds without the server.
        if self.uris.is_empty() || self.uris.len() > URIS_MAX {
            return Err(Status::invalid_argument(format!("expected 1 to {URIS_MAX} `uris`")));
        }
        let function = digest_function(self.function)?;
        let mut qualifiers: Vec<_> =
            self.qualifiers.iter().map(|it| [&it.name, &it.value]).collect();
        qualifiers.sort();
        let action = |uri: &String| {
            let kind = if self.is_directory { "asset directory" } else { "asset blob" };
            let mut bytes = kind.as_bytes().to_vec();
            for text in [uri].into_iter().chain(qualifiers.iter().flatten().copied()) {
                bytes.extend((text.len() as u64).to_le_bytes().iter().chain(text.as_bytes()));
            }
            digest_of(function, &bytes)
        };
        Ok((function, self.uris.iter().map(action).collect()))
    }
}

impl AssetService {
    /// Looks up the URIs in order. Returns the response status, and the URI and digest of the first
    /// match.
    async fn find(
        &self,
        sender: &Extensions,
        named: &AssetKey,
        oldest: Option<Timestamp>,
    ) -> Result<(Option<google_rpc::Status>, String, Option<reapi::Digest>), Status> {
        let (function, actions) = named.actions()?;
        for (uri, action) in named.uris.iter().zip(actions) {
            let found = self.0.find_result(sender, &named.instance, function, &action).await?;
            let Some((_, ActionEntry { result, written_ms, .. })) = found else { continue };
            let end_ms =
                <[u8; 8]>::try_from(result.stdout_raw).map_or(u64::MAX, u64::from_le_bytes);
            if written_ms < oldest.map_or(0, ms) || end_ms <= now_ms() {
                continue;
            }
            let files = result.output_files.into_iter().map(|it| (it.path, it.digest));
            let folders = result.output_directories.into_iter();
            let mut all = files.chain(folders.map(|it| (it.path, it.root_directory_digest)));
            if let Some((_, digest)) = all.find(|(path, _)| path == ASSET_PATH) {
                return Ok((Some(google_rpc::Status::default()), uri.clone(), digest));
            }
        }
        let (code, message) = (
            Code::NotFound as i32,
            "asset not found; this server only returns assets that were pushed to it".to_owned(),
        );
        Ok((Some(google_rpc::Status { code, message, details: Vec::new() }), String::new(), None))
    }

    async fn store_asset(
        &self,
        sender: &Extensions,
        named: &AssetKey,
        (itself, end): (Option<reapi::Digest>, Option<Timestamp>),
        (blobs, folders): (Vec<reapi::Digest>, Vec<reapi::Digest>),
    ) -> Result<(), Status> {
        let (function, actions) = named.actions()?;
        required("digest", itself.as_ref())?;
        let outputs = |referred: Vec<reapi::Digest>, has_itself: bool| {
            let itself = has_itself.then(|| (ASSET_PATH.to_owned(), itself.clone()));
            let referred = referred.into_iter().enumerate();
            itself.into_iter().chain(referred.map(|(at, it)| (at.to_string(), Some(it))))
        };
        let result = reapi::ActionResult {
            output_files: outputs(blobs, !named.is_directory)
                .map(|(path, digest)| reapi::OutputFile { path, digest, ..<_>::default() })
                .collect(),
            output_directories: outputs(folders, named.is_directory)
                .map(|(path, root_directory_digest)| reapi::OutputDirectory {
                    path,
                    root_directory_digest,
                    ..<_>::default()
                })
                .collect(),
            stdout_raw: end.map(|end| ms(end).to_le_bytes().to_vec()).unwrap_or_default(),
            ..<_>::default()
        };
        for action in actions {
            let WritePermit { scope, writer, run, .. } = self
                .0
                .access
                .authorize_write(sender, checked_instance(&named.instance)?, &action)
                .await?;
            let (result, written_ms) = (result.clone(), now_ms());
            let entry = ActionEntry { result, writer, written_ms, run, ..ActionEntry::default() };
            self.0
                .store_for_scope(&scope)
                .put_action(&scope.name, function, &action, entry)
                .await?;
        }
        Ok(())
    }
}

fn ms(at: Timestamp) -> u64 {
    u64::try_from(at.seconds).unwrap_or(0).saturating_mul(1_000)
}

#[tonic::async_trait]
impl asset::fetch_server::Fetch for AssetService {
    async fn fetch_blob(
        &self,
        request: Request<asset::FetchBlobRequest>,
    ) -> Result<Response<asset::FetchBlobResponse>, Status> {
        let (_, sender, request) = request.into_parts();
        let named = named!(request, false);
        let (status, uri, blob_digest) =
            self.find(&sender, &named, request.oldest_content_accepted).await?;
        let AssetKey { qualifiers, function: digest_function, .. } = named;
        Ok(Response::new(asset::FetchBlobResponse {
            status,
            uri,
            qualifiers,
            expires_at: None,
            blob_digest,
            digest_function,
        }))
    }

    async fn fetch_directory(
        &self,
        request: Request<asset::FetchDirectoryRequest>,
    ) -> Result<Response<asset::FetchDirectoryResponse>, Status> {
        let (_, sender, request) = request.into_parts();
        let named = named!(request, true);
        let (status, uri, root_directory_digest) =
            self.find(&sender, &named, request.oldest_content_accepted).await?;
        let AssetKey { qualifiers, function: digest_function, .. } = named;
        Ok(Response::new(asset::FetchDirectoryResponse {
            status,
            uri,
            qualifiers,
            expires_at: None,
            root_directory_digest,
            digest_function,
        }))
    }
}

#[tonic::async_trait]
impl asset::push_server::Push for AssetService {
    async fn push_blob(
        &self,
        request: Request<asset::PushBlobRequest>,
    ) -> Result<Response<asset::PushBlobResponse>, Status> {
        let (_, sender, request) = request.into_parts();
        let itself = (request.blob_digest, request.expire_at);
        let referred = (request.references_blobs, request.references_directories);
        self.store_asset(&sender, &named!(request, false), itself, referred).await?;
        Ok(Response::new(asset::PushBlobResponse {}))
    }

    async fn push_directory(
        &self,
        request: Request<asset::PushDirectoryRequest>,
    ) -> Result<Response<asset::PushDirectoryResponse>, Status> {
        let (_, sender, request) = request.into_parts();
        let itself = (request.root_directory_digest, request.expire_at);
        let referred = (request.references_blobs, request.references_directories);
        self.store_asset(&sender, &named!(request, true), itself, referred).await?;
        Ok(Response::new(asset::PushDirectoryResponse {}))
    }
}
