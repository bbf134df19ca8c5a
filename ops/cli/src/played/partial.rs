//! A payload that somebody wrote by hand has what they thought of. Checks of the rest would pass for finding nothing.

use serde_json::Value;

/// Adds what only the payload that is made up has. Whether there was any.
pub fn complete(given: &mut Value, mut made_up: Value) -> bool {
    // Ours would be the halves of another one.
    for whole in ["repository", "sender"].into_iter().filter(|it| given.get(it).is_some()) {
        made_up.as_object_mut().map(|it| it.remove(whole));
    }
    add(given, made_up)
}

fn add(given: &mut Value, made_up: Value) -> bool {
    let (Value::Object(given), Value::Object(made_up)) = (given, made_up) else { return false };
    let mut has_added = false;
    for (key, value) in made_up {
        has_added |= match given.get_mut(&key) {
            Some(own) => add(own, value),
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
    fn what_is_given_stays_though_it_is_null_or_empty() {
        let made_up =
            json!({"a": {"b": 1, "c": 1}, "d": {"e": 1}, "f": [1], "sender": {"login": "me"}});
        let mut given = json!({"a": {"b": 2}, "d": null, "f": [], "sender": {}});
        assert!(complete(&mut given, made_up.clone()));
        assert_eq!(given, json!({"a": {"b": 2, "c": 1}, "d": null, "f": [], "sender": {}}));
        assert!(!complete(&mut given, made_up));
    }
}
