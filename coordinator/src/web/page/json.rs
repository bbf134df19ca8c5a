//! The JSON form of a page: the gRPC responses that the page was built from, converted by
//! [`steading_proto::json`].

use std::sync::Arc;

use parking_lot::Mutex;
use prost::Name;
use serde_json::{Map, Value};
use steading_proto::json::web_json_of;

/// Collects a page's JSON members. Holds `None` if the client requested HTML.
#[derive(Clone)]
pub(super) struct Json(pub(super) Option<Arc<Mutex<Map<String, Value>>>>);

impl Json {
    pub(super) fn note(&self, name: &str, message: &impl Name) {
        self.put(name, || web_json_of(message));
    }

    pub(super) fn note_all(&self, name: &str, messages: &[impl Name]) {
        self.put(name, || messages.iter().map(web_json_of).collect());
    }

    pub(super) fn put(&self, name: &str, value: impl FnOnce() -> Value) {
        if let Some(all) = &self.0 {
            all.lock().insert(name.to_owned(), value());
        }
    }
}
