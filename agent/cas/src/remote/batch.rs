//! `BatchReadBlobs`, whose answer is read here: the published types would copy each blob out of it.

use std::collections::HashMap;

use bytes::Bytes;
use steading_model::{Digest, DigestFunction};
use steading_proto::{blob_digest, google_rpc, reapi, reapi_digest, reapi_digest_function};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::RemoteBlobs;
use crate::blobs::BlobsError;
use crate::hash::digest_of;

const PATH: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";

/// REAPI's `BatchReadBlobsResponse`.
#[derive(prost::Message)]
pub(super) struct Batch {
    #[prost(message, repeated, tag = "1")]
    responses: Vec<Blob>,
}

#[derive(prost::Message)]
struct Blob {
    #[prost(message, optional, tag = "1")]
    digest: Option<reapi::Digest>,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
    #[prost(message, optional, tag = "3")]
    status: Option<google_rpc::Status>,
}

impl RemoteBlobs {
    pub(super) async fn read_batch(&self, digests: &[Digest]) -> Result<Batch, BlobsError> {
        let request = Request::new(reapi::BatchReadBlobsRequest {
            instance_name: self.instance.clone(),
            digests: digests.iter().map(reapi_digest).collect(),
            acceptable_compressors: Vec::new(),
            digest_function: reapi_digest_function(self.function),
        });
        let mut calls = self.inner.calls.clone();
        let not_ready = |error| Status::unknown(format!("Service was not ready: {error}"));
        calls.ready().await.map_err(not_ready)?;
        let answer = calls.unary(request, PathAndQuery::from_static(PATH), ProstCodec::default());
        Ok(answer.await?.into_inner())
    }
}

impl Batch {
    /// The blobs that were asked for; none for those that the server lacks.
    pub(super) fn verified(
        self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> Result<Vec<(Digest, Option<Bytes>)>, BlobsError> {
        let mut got: HashMap<Digest, Option<Bytes>> = HashMap::with_capacity(digests.len());
        for blob in self.responses {
            let digest = blob.digest.as_ref().ok_or(BlobsError::Answer("a blob has no digest"))?;
            let digest = blob_digest("digest", digest)?;
            let bytes = match Code::from(blob.status.map_or(0, |status| status.code)) {
                Code::Ok if digest_of(function, &blob.data) == digest => Some(blob.data),
                Code::Ok => return Err(BlobsError::Corrupt(digest)),
                Code::NotFound => None,
                code => return Err(Status::new(code, "a blob of a batch").into()),
            };
            got.insert(digest, bytes);
        }
        let of = |digest: &Digest| match got.get(digest) {
            Some(bytes) => Ok((*digest, bytes.clone())),
            None => Err(BlobsError::Answer("a batch lacks a blob that was asked for")),
        };
        digests.iter().map(of).collect()
    }
}
