//! The `ContentAddressableStorage` service.

use bytes::Bytes;
use prost::Message as _;
use steading_base::off_thread;
use steading_model::limits::BATCH_BYTES_MAX;
use steading_model::{Digest, DigestFunction};
use steading_proto::reapi;
use steading_proto::reapi::content_addressable_storage_server::ContentAddressableStorage;
use steading_proto::{blob_digest, reapi_digest};
use steading_proto::{digest_function, google_rpc};
use tonic::codegen::BoxStream;
use tonic::{Code, Request, Response, Status, Streaming};

use super::access::{BlobOperation, GuardedStore};
use super::required;
use crate::hash::digest_of;
use crate::store::{Store, StoreError};
use crate::transport::memory_budget::reserve_for_response;
use crate::tree::{self, TreeReader};

/// Maximum number of directories in one `GetTree` page. The client may request fewer.
const TREE_PAGE_DIRECTORIES: usize = 1_000;

/// Maximum size of one `GetTree` page, unless a single directory is larger.
const TREE_PAGE_BYTES: usize = 2 << 20;

/// Tolerance above the advertised batch size limit, because clients compute a batch's size in
/// different ways.
const BATCH_SLACK_BYTES: u64 = 1 << 20;

/// Serves batch reads and writes, existence checks and tree listings.
#[derive(Clone, Debug)]
pub struct CasService {
    pub(super) guarded: GuardedStore,
}

#[tonic::async_trait]
impl ContentAddressableStorage for CasService {
    #[tracing::instrument(name = "blobs.find_missing", skip_all)]
    async fn find_missing_blobs(
        &self,
        request: Request<reapi::FindMissingBlobsRequest>,
    ) -> Result<Response<reapi::FindMissingBlobsResponse>, Status> {
        let (_, sender, request) = request.into_parts();
        let opened = self
            .guarded
            .authorize_blobs(&sender, &request.instance_name, BlobOperation::Read)
            .await?;
        let function = digest_function(request.digest_function)?;
        let digests = digests_of("blob_digests", &request.blob_digests)?;
        let (mut missing, mut seen) =
            (opened.missing(function, digests).await?, std::collections::HashSet::new());
        missing.retain(|digest| seen.insert(*digest));
        let missing_blob_digests = missing.iter().map(reapi_digest).collect();
        Ok(Response::new(reapi::FindMissingBlobsResponse { missing_blob_digests }))
    }

    #[tracing::instrument(name = "blobs.update", skip_all)]
    async fn batch_update_blobs(
        &self,
        request: Request<reapi::BatchUpdateBlobsRequest>,
    ) -> Result<Response<reapi::BatchUpdateBlobsResponse>, Status> {
        let (_, sender, request) = request.into_parts();
        let opened = self
            .guarded
            .authorize_blobs(&sender, &request.instance_name, BlobOperation::Write)
            .await?;
        let function = digest_function(request.digest_function)?;
        let bytes: u64 = request.requests.iter().map(|blob| blob.data.len() as u64).sum();
        check_batch(bytes)?;
        let checked = off_thread(move || check_blobs(function, request.requests));
        let (responses, fine) = checked.await;
        opened.put_hashed(function, fine).await?;
        Ok(Response::new(reapi::BatchUpdateBlobsResponse { responses }))
    }

    #[tracing::instrument(name = "blobs.read", skip_all)]
    async fn batch_read_blobs(
        &self,
        request: Request<reapi::BatchReadBlobsRequest>,
    ) -> Result<Response<reapi::BatchReadBlobsResponse>, Status> {
        let (_, sender, request) = request.into_parts();
        let opened = self
            .guarded
            .authorize_blobs(&sender, &request.instance_name, BlobOperation::Read)
            .await?;
        let function = digest_function(request.digest_function)?;
        let digests = digests_of("digests", &request.digests)?;
        let bytes = Digest::total_size(&digests);
        check_batch(bytes)?;
        reserve_for_response(&sender, bytes).await?;
        let store = opened.store();
        let at_once = digests.iter().zip(store.get_many_nonblocking(function, &digests));
        let mut responses =
            Vec::from_iter(at_once.map(|(it, bytes)| read_response(it, Ok(Some(bytes)))));
        responses.extend(read(store, function, digests[responses.len()..].to_vec()).await);
        // Read the local store first, and only then fetch the remaining blobs from the object store
        // or farm. Only a read reveals which local copies are corrupt.
        let (lacked, places): (Vec<_>, Vec<_>) = (digests.into_iter().zip(&mut responses))
            .filter(|(_, it)| it.status.as_ref().is_some_and(|it| it.code == Code::NotFound as i32))
            .unzip();
        if !lacked.is_empty() && opened.has_backing_tier() {
            let _pins = opened.fetch(function, &lacked).await?;
            for (place, brought) in places.into_iter().zip(read(store, function, lacked).await) {
                *place = brought;
            }
        }
        Ok(Response::new(reapi::BatchReadBlobsResponse { responses }))
    }

    type GetTreeStream = BoxStream<reapi::GetTreeResponse>;

    #[tracing::instrument(name = "tree.get", skip_all)]
    async fn get_tree(
        &self,
        request: Request<reapi::GetTreeRequest>,
    ) -> Result<Response<Self::GetTreeStream>, Status> {
        let (_, sender, request) = request.into_parts();
        let opened = self
            .guarded
            .authorize_blobs(&sender, &request.instance_name, BlobOperation::Read)
            .await?;
        let function = digest_function(request.digest_function)?;
        let root = required("root_digest", request.root_digest.as_ref())?;
        let skip = page_token(&request.page_token)?;
        let page = match usize::try_from(request.page_size) {
            Ok(0) => TREE_PAGE_DIRECTORIES,
            Ok(size) => size.min(TREE_PAGE_DIRECTORIES),
            Err(_) => return Err(Status::invalid_argument("`page_size` is negative")),
        };
        let _pins = opened.fetch_directories(function, &root).await?;
        let store = opened.store().clone();
        let folders = off_thread(move || tree_directories(&store, function, &root)).await?;
        let pages = pages(folders, skip, page)?;
        Ok(Response::new(Box::pin(tokio_stream::iter(pages.into_iter().map(Ok)))))
    }

    async fn split_blob(
        &self,
        _request: Request<reapi::SplitBlobRequest>,
    ) -> Result<Response<reapi::SplitBlobResponse>, Status> {
        Err(Status::unimplemented("blob splitting is not supported"))
    }

    async fn splice_blob(
        &self,
        _request: Request<reapi::SpliceBlobRequest>,
    ) -> Result<Response<reapi::SpliceBlobResponse>, Status> {
        Err(Status::unimplemented("blob splicing is not supported"))
    }

    async fn register_chunk_mapping(
        &self,
        _request: Request<Streaming<reapi::RegisterChunkMappingRequest>>,
    ) -> Result<Response<reapi::RegisterChunkMappingResponse>, Status> {
        Err(Status::unimplemented("blob splicing is not supported"))
    }

    type GetChunkMappingStream = BoxStream<reapi::GetChunkMappingResponse>;

    async fn get_chunk_mapping(
        &self,
        _request: Request<reapi::GetChunkMappingRequest>,
    ) -> Result<Response<Self::GetChunkMappingStream>, Status> {
        Err(Status::unimplemented("blob splitting is not supported"))
    }
}

fn check_batch(bytes: u64) -> Result<(), Status> {
    let max = BATCH_BYTES_MAX as u64;
    if bytes > max + BATCH_SLACK_BYTES {
        return Err(Status::invalid_argument(format!(
            "batch of {bytes} bytes exceeds the limit of {max}; use the ByteStream API for large \
             blobs"
        )));
    }
    Ok(())
}

fn digests_of(field: &'static str, digests: &[reapi::Digest]) -> Result<Vec<Digest>, Status> {
    digests.iter().map(|digest| Ok(blob_digest(field, digest)?)).collect()
}

/// Verifies each uploaded blob against its digest. Returns a response for every blob, and the valid
/// blobs.
fn check_blobs(
    function: DigestFunction,
    requests: Vec<reapi::batch_update_blobs_request::Request>,
) -> (Vec<reapi::batch_update_blobs_response::Response>, Vec<(Digest, Bytes)>) {
    let mut responses = Vec::with_capacity(requests.len());
    let mut valid = Vec::with_capacity(requests.len());
    for request in requests {
        let status = match check_blob(function, &request) {
            Ok(digest) => {
                valid.push((digest, Bytes::from(request.data)));
                google_rpc::Status::default()
            }
            Err(status) => rpc_status(&status),
        };
        responses.push(reapi::batch_update_blobs_response::Response {
            digest: request.digest,
            status: Some(status),
        });
    }
    (responses, valid)
}

fn check_blob(
    function: DigestFunction,
    request: &reapi::batch_update_blobs_request::Request,
) -> Result<Digest, Status> {
    if request.compressor != reapi::compressor::Value::Identity as i32 {
        return Err(Status::invalid_argument(
            "compressed blobs are not supported in batch requests",
        ));
    }
    let digest = required("digest", request.digest.as_ref())?;
    let actual = digest_of(function, &request.data);
    if actual != digest {
        let why = format!("digest mismatch: expected `{digest}`, found `{actual}`");
        return Err(Status::invalid_argument(why));
    }
    Ok(digest)
}

async fn read(
    store: &Store,
    function: DigestFunction,
    digests: Vec<Digest>,
) -> Vec<reapi::batch_read_blobs_response::Response> {
    if digests.is_empty() {
        return Vec::new();
    }
    let store = store.clone();
    off_thread(move || {
        digests.iter().map(|digest| read_response(digest, store.get(function, digest))).collect()
    })
    .await
}

fn read_response(
    digest: &Digest,
    found: Result<Option<Bytes>, StoreError>,
) -> reapi::batch_read_blobs_response::Response {
    let (data, status) = match found {
        Ok(Some(bytes)) => (Vec::from(bytes), google_rpc::Status::default()),
        Ok(None) => (Vec::new(), rpc_status(&super::not_found(digest))),
        Err(error) => (Vec::new(), rpc_status(&error.into())),
    };
    reapi::batch_read_blobs_response::Response {
        digest: Some(reapi_digest(digest)),
        data,
        compressor: reapi::compressor::Value::Identity as i32,
        status: Some(status),
    }
}

fn rpc_status(status: &Status) -> google_rpc::Status {
    let code = status.code() as i32;
    google_rpc::Status { code, message: status.message().to_owned(), details: Vec::new() }
}

/// Lists a tree's distinct directories in breadth-first order, starting with the root. The root
/// must exist. Other missing directories are omitted, as REAPI specifies.
fn tree_directories(
    store: &Store,
    function: DigestFunction,
    root: &Digest,
) -> Result<Vec<reapi::Directory>, Status> {
    let mut reader = TreeReader::new(store, function);
    let mut folders = vec![reader.read(root)?];
    let mut seen = std::collections::HashSet::from([*root]);
    let mut next = 0;
    while next < folders.len() {
        let mut below = Vec::new();
        for node in &folders[next].directories {
            let digest =
                tree::wire_digest(node.digest.as_ref()).map_err(Status::invalid_argument)?;
            if seen.insert(digest) {
                below.push(digest);
            }
        }
        for digest in below {
            match reader.read(&digest) {
                Ok(folder) => folders.push(folder),
                Err(tree::TreeError::Missing(_)) => (),
                Err(error) => return Err(error.into()),
            }
        }
        next += 1;
    }
    Ok(folders)
}

/// Parses a page token, which is the number of directories before the page.
fn page_token(token: &str) -> Result<usize, Status> {
    if token.is_empty() {
        return Ok(0);
    }
    token.parse().map_err(|_| Status::invalid_argument("invalid `page_token`"))
}

fn pages(
    folders: Vec<reapi::Directory>,
    skip: usize,
    page: usize,
) -> Result<Vec<reapi::GetTreeResponse>, Status> {
    if skip > 0 && skip >= folders.len() {
        return Err(Status::invalid_argument("`page_token` is beyond the end of the tree"));
    }
    let (mut pages, mut open, mut bytes) = (Vec::new(), reapi::GetTreeResponse::default(), 0);
    for (sent, folder) in folders.into_iter().enumerate().skip(skip) {
        let size = folder.encoded_len();
        let full = open.directories.len() >= page || bytes + size > TREE_PAGE_BYTES;
        if full && !open.directories.is_empty() {
            // The client can resume from this token if the stream breaks after this page.
            open.next_page_token = sent.to_string();
            pages.push(std::mem::take(&mut open));
            bytes = 0;
        }
        bytes += size;
        open.directories.push(folder);
    }
    pages.push(open);
    Ok(pages)
}
