//! Validates and completes an event payload that the user provided.
//!
//! A hand-written payload usually has only a few fields. Without the others, workflow checks that
//! read those fields would pass without checking anything.

use serde_json::Value;
use steading_workflow::Trigger;

use crate::ui::exit::Failure;
use crate::ui::text::clean;

/// Rejects inputs that the workflow does not declare, as GitHub does. Otherwise a misspelled input
/// would silently get its default value.
pub fn check_inputs(payload: &[u8], form: &Trigger) -> Result<(), Failure> {
    let payload: Value = serde_json::from_slice(payload).unwrap_or_default();
    let known = Vec::from_iter(form.inputs.iter().map(|it| it.name.as_str()));
    let mut given = payload["inputs"].as_object().into_iter().flat_map(|it| it.keys());
    let Some(name) = given.find(|name| !known.iter().any(|it| it.eq_ignore_ascii_case(name)))
    else {
        return Ok(());
    };
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    let (name, known) = (clean(name), clean(&known));
    Err(Failure::usage(format!(
        "unknown input `{name}` in the event payload; the workflow declares: {known}"
    )))
}

/// Adds the fields of `synthetic` that are missing from `given`. Returns whether any field was
/// added.
pub fn complete(given: &mut Value, mut synthetic: Value) -> bool {
    // Never merge into these objects, because the result would mix two different repositories or
    // users.
    for whole in ["repository", "sender"].into_iter().filter(|it| given.get(it).is_some()) {
        synthetic.as_object_mut().map(|it| it.remove(whole));
    }
    merge_missing(given, synthetic)
}

fn merge_missing(given: &mut Value, synthetic: Value) -> bool {
    let (Value::Object(given), Value::Object(synthetic)) = (given, synthetic) else { return false };
    let mut has_added = false;
    for (key, value) in synthetic {
        has_added |= match given.get_mut(&key) {
            Some(own) => merge_missing(own, value),
            None => given.insert(key, value).is_none(),
        };
    }
    has_added
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn provided_fields_are_kept_even_if_null_or_empty() {
        let synthetic =
            json!({"a": {"b": 1, "c": 1}, "d": {"e": 1}, "f": [1], "sender": {"login": "me"}});
        let mut given = json!({"a": {"b": 2}, "d": null, "f": [], "sender": {}});
        assert!(complete(&mut given, synthetic.clone()));
        assert_eq!(given, json!({"a": {"b": 2, "c": 1}, "d": null, "f": [], "sender": {}}));
        assert!(!complete(&mut given, synthetic));
    }
}
