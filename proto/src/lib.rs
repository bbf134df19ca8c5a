//! The wire layer: generated gRPC types, mTLS channels and forge clients. All conversions between
//! Steading's protobuf types, Remote Execution API (REAPI) types and model types are in this crate.

mod accessors;
pub mod channel;
mod convert;
pub mod endpoint;
mod error_reason;
mod fair_slots;
pub mod forge;
pub mod json;
pub mod leader_hint;
pub mod middleware;
pub mod tls;

pub use convert::{
    ConvertError, blob_digest, digest_function, reapi_batch_read, reapi_digest,
    reapi_digest_function,
};
pub use error_reason::Reason;
pub use fair_slots::{FairSlots, address_block};

/// Generated code for Steading's own gRPC services, in the package `steading.v1`.
#[allow(
    unreachable_pub,
    unused_qualifications,
    missing_debug_implementations,
    clippy::all,
    clippy::pedantic
)]
pub mod v1 {
    tonic::include_proto!("steading.v1");
}

/// The upstream definitions of Bazel's Remote Execution API.
pub use bazel_remote_apis::build::bazel::remote::execution::v2 as reapi;
/// The upstream definitions of Google's ByteStream API.
pub use bazel_remote_apis::google::bytestream;
pub use bazel_remote_apis::google::rpc as google_rpc;

/// The encoded file descriptors of `steading.v1`, for the gRPC reflection service.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/steading.bin"));
