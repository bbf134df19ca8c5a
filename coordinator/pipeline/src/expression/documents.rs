//! What `fromJSON` has read during one plan: each leg of a matrix asks the same large text for its own part.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};

use super::error::ExpressionError;
use super::function::from_json;
use super::value::Value;

/// How many are kept, and of how many bytes each: an output has a mebibyte at most.
const KEPT_MAX: usize = 4;
const KEPT_BYTES: RangeInclusive<usize> = 512..=1 << 20;

/// Texts with their values, the one that was used last at the front. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Documents(Arc<Mutex<VecDeque<Document>>>);

type Document = (Arc<str>, Value);

impl Documents {
    /// Others get the very same arrays and objects: see [`Value::apart`].
    pub(super) fn read(&self, text: &Arc<str>) -> Result<Value, ExpressionError> {
        if !KEPT_BYTES.contains(&text.len()) {
            return from_json(text);
        }
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let at = kept.iter().position(|(known, _)| Arc::ptr_eq(known, text) || known == text);
        let value = match at.and_then(|at| kept.remove(at)) {
            Some((_, value)) => value,
            None => from_json(text)?,
        };
        kept.push_front((text.clone(), value.clone()));
        kept.truncate(KEPT_MAX);
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Contexts, Nothing, evaluate};
    use super::*;

    #[test]
    fn a_text_is_read_once_and_nobody_can_tell() {
        let mut contexts = Contexts::with(Documents::default());
        for (name, json) in [("a", r#"[{"os": ["linux"]}]"#), ("b", r#"[{"os": ["plan9"]}]"#)] {
            contexts.set(name, Value::string(format!("{json:1000}")));
        }
        contexts.set("matrix", evaluate("fromJSON(a)[0]", &contexts, &Nothing).unwrap());
        let value = |expression| evaluate(expression, &contexts, &Nothing).unwrap();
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
