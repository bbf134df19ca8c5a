//! The JSON form of a page: the gRPC responses that the page was built from, in protobuf's JSON
//! mapping with the field names of the `.proto` files.

use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use serde_json::{Map, Value};

static TYPES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(steading_proto::FILE_DESCRIPTOR_SET).expect("it was compiled with them")
});

/// Collects a page's JSON members. Holds `None` if the client requested HTML.
#[derive(Clone)]
pub(super) struct Json(pub(super) Option<Arc<Mutex<Map<String, Value>>>>);

impl Json {
    pub(super) fn note(&self, name: &str, message: &impl Message) {
        self.put(name, || json_of(message));
    }

    pub(super) fn note_all(&self, name: &str, messages: &[impl Message]) {
        self.put(name, || messages.iter().map(json_of).collect());
    }

    pub(super) fn put(&self, name: &str, value: impl FnOnce() -> Value) {
        if let Some(all) = &self.0 {
            all.lock().insert(name.to_owned(), value());
        }
    }
}

/// Converts a `steading.v1` message to JSON, as used by the web UI and the CLI's `--json`.
pub fn json_of<T: Message>(message: &T) -> Value {
    // Generated Rust types have the same names as their protobuf messages.
    of_bytes(
        std::any::type_name::<T>().rsplit("::").next().unwrap_or_default(),
        &message.encode_to_vec(),
    )
}

fn of_bytes(name: &str, bytes: &[u8]) -> Value {
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(false)
        .skip_default_fields(false);
    let message = TYPES
        .get_message_by_name(&format!("steading.v1.{name}"))
        .and_then(|it| DynamicMessage::decode(it, bytes).ok());
    message
        .and_then(|it| it.serialize_with_options(serde_json::value::Serializer, &options).ok())
        .unwrap_or_default()
}
