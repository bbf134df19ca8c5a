//! Messages of GitHub's cache service, in protobuf and JSON. Field names and numbers match GitHub's
//! published client (`@actions/cache` 6).

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Defines message structs that support both protobuf and JSON.
macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident { $($(#[$field:meta])* $member:ident: $type:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
        #[serde(default)]
        pub(super) struct $name { $($(#[$field])* pub(super) $member: $type,)* }
    )*};
}

messages! {
    FindRequest {
        #[prost(string, tag = "2")]
        key: String,
        #[prost(string, repeated, tag = "3")]
        restore_keys: Vec<String>,
        #[prost(string, tag = "4")]
        version: String,
    }
    FindResponse {
        #[prost(bool, tag = "1")]
        ok: bool,
        #[prost(string, tag = "2")]
        #[serde(skip_serializing_if = "String::is_empty")]
        signed_download_url: String,
        #[prost(string, tag = "3")]
        #[serde(skip_serializing_if = "String::is_empty")]
        matched_key: String,
    }
    CreateRequest {
        #[prost(string, tag = "2")]
        key: String,
        #[prost(string, tag = "3")]
        version: String,
    }
    CreateResponse {
        #[prost(bool, tag = "1")]
        ok: bool,
        #[prost(string, tag = "2")]
        signed_upload_url: String,
    }
    FinishRequest {
        #[prost(string, tag = "2")]
        key: String,
        #[prost(int64, tag = "3")]
        #[serde(deserialize_with = "number")]
        size_bytes: i64,
        #[prost(string, tag = "4")]
        version: String,
    }
    FinishResponse {
        #[prost(bool, tag = "1")]
        ok: bool,
        #[prost(int64, tag = "2")]
        #[serde(serialize_with = "text")]
        entry_id: i64,
    }
}

/// Accepts a string or a number. Protobuf's JSON mapping encodes 64-bit integers as strings, but
/// some clients send numbers.
fn number<'de, D: Deserializer<'de>>(from: D) -> Result<i64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Either {
        Number(i64),
        Text(String),
    }
    match Either::deserialize(from)? {
        Either::Number(number) => Ok(number),
        Either::Text(text) => text.parse().map_err(serde::de::Error::custom),
    }
}

fn text<S: Serializer>(number: &i64, into: S) -> Result<S::Ok, S::Error> {
    into.collect_str(number)
}
