//! Caches `fromJSON` results for one round of job planning. Without the cache, every job of a
//! matrix would parse the same large document to read its own part.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};

use super::error::ExpressionError;
use super::function::from_json;
use super::value::Value;

/// Maximum number of cached documents. `CACHED_SIZE_RANGE` ends at 1 MiB, the maximum size of an
/// output.
const ENTRIES_MAX: usize = 4;
const CACHED_SIZE_RANGE: RangeInclusive<usize> = 512..=1 << 20;

/// An LRU cache of JSON texts and their parsed values, most recently used first. Clones share the
/// cache.
#[derive(Clone, Debug, Default)]
pub struct JsonCache(Arc<Mutex<VecDeque<Document>>>);

type Document = (Arc<str>, Value);

impl JsonCache {
    /// Parses `text`, or returns the cached value. All callers share the same arrays and objects,
    /// and `==` compares those by identity. Use `Value::deep_copy` if the result may be compared.
    pub(super) fn read(&self, text: &Arc<str>) -> Result<Value, ExpressionError> {
        if !CACHED_SIZE_RANGE.contains(&text.len()) {
            return from_json(text);
        }
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let at = entries.iter().position(|(known, _)| Arc::ptr_eq(known, text) || known == text);
        let value = match at.and_then(|at| entries.remove(at)) {
            Some((_, value)) => value,
            None => from_json(text)?,
        };
        entries.push_front((text.clone(), value.clone()));
        entries.truncate(ENTRIES_MAX);
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Contexts, NullHost, evaluate};
    use super::*;

    #[test]
    fn json_is_parsed_once_without_changing_identity_comparisons() {
        let mut contexts = Contexts::with_json_cache(JsonCache::default());
        for (name, json) in [("a", r#"[{"os": ["linux"]}]"#), ("b", r#"[{"os": ["plan9"]}]"#)] {
            contexts.set(name, Value::string(format!("{json:1000}")));
        }
        contexts.set("matrix", evaluate("fromJSON(a)[0]", &contexts, &NullHost).unwrap());
        let value = |expression| evaluate(expression, &contexts, &NullHost).unwrap();
        for (expression, want) in [
            ("fromJSON(a) == fromJSON(a)", "false"),
            ("fromJSON(a)[0].os == matrix.os", "false"),
            ("(fromJSON(a) || 0)[0].os == (fromJSON(a) || 0)[0].os", "false"),
            ("contains(fromJSON(a).*.os, fromJSON(a)[0].os)", "false"),
            ("matrix.os == matrix.os", "true"),
            ("join((fromJSON(b).* || 0).OS.*)", "plan9"),
        ] {
            assert_eq!(value(expression).to_text(), want, "{expression}");
        }
        let both = ["fromJSON(a)[0].os[0]", "matrix.os[0]"].map(value);
        assert!(matches!(&both, [Value::String(one), Value::String(two)] if Arc::ptr_eq(one, two)));
    }
}
