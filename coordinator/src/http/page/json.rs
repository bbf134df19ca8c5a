//! A view as JSON: the services' answers that it was made of, as protobuf maps them to JSON, with the names that the
//! `.proto` files have.

use std::sync::LazyLock;

use parking_lot::Mutex;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use serde_json::{Map, Value};

static TYPES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(steading_proto::FILE_DESCRIPTOR_SET).expect("it was compiled with them")
});

/// None where HTML is wanted.
pub(super) struct Json(pub(super) Option<Mutex<Map<String, Value>>>);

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

/// One of our messages, as the page and `--json` have it.
pub fn json_of<T: Message>(message: &T) -> Value {
    // Rust calls them as the files do.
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
