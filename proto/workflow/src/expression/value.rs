//! Values of the expression language, with GitHub's rules for conversion and comparison.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A value in an expression. Cloning is cheap. Arrays and objects are compared by identity.
#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Bool(bool),
    Number(f64),
    String(Arc<str>),
    Array(Arc<Array>),
    Object(Arc<Object>),
}

#[derive(Clone, Debug, Default)]
pub struct Array {
    pub(crate) items: Vec<Value>,
    /// True if the array was produced by `.*`. Indexing such an array indexes each of its items.
    pub(crate) filtered: bool,
}

impl Array {
    pub fn items(&self) -> &[Value] {
        &self.items
    }
}

/// Objects with at most this many keys are searched linearly, which is faster than building an
/// index. The `github` context stays below this size.
const UNINDEXED_MAX: usize = 64;

/// An object that preserves key order. Lookups are case-insensitive by default.
#[derive(Clone, Debug, Default)]
pub struct Object {
    entries: Vec<(Arc<str>, Value)>,
    /// Maps case-folded keys to positions in `entries`. Built only for more than [`UNINDEXED_MAX`]
    /// keys, and shared between clones.
    index: Option<Arc<BTreeMap<String, usize>>>,
    case_sensitive: bool,
}

impl Object {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty object with case-sensitive keys, as `env` requires.
    pub fn case_sensitive() -> Self {
        Self { case_sensitive: true, ..Self::default() }
    }

    /// Sets a key's value. An existing key keeps its position and its spelling.
    pub fn insert(&mut self, key: &str, value: Value) {
        if let Some(at) = self.position(key) {
            self.entries[at].1 = value;
            return;
        }
        self.entries.push((key.into(), value));
        if self.entries.len() > UNINDEXED_MAX {
            let mut shared = self.index.take().unwrap_or_default();
            let index = Arc::make_mut(&mut shared);
            for at in index.len()..self.entries.len() {
                index.insert(self.fold(&self.entries[at].0).into_owned(), at);
            }
            self.index = Some(shared);
        }
    }

    pub fn get(&self, key: &str) -> Option<&Value> {
        self.position(key).map(|at| &self.entries[at].1)
    }

    fn position(&self, key: &str) -> Option<usize> {
        let mut keys = self.entries.iter().map(|(known, _)| &**known);
        match &self.index {
            Some(index) => index.get(&*self.fold(key)).copied(),
            None if self.case_sensitive => keys.position(|known| known == key),
            // An ASCII comparison is enough, because no non-ASCII character folds to ASCII.
            None if key.is_ascii() => keys.position(|known| known.eq_ignore_ascii_case(key)),
            None => {
                let key = self.fold(key);
                keys.position(|known| self.fold(known) == key)
            }
        }
    }

    /// Iterates over the keys and values in insertion order.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.entries.iter().map(|(key, value)| (&**key, value))
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Normalizes a key for lookup. ASCII is folded to lowercase, because most keys are already
    /// lowercase and then need no allocation.
    fn fold<'k>(&self, key: &'k str) -> Cow<'k, str> {
        let stays =
            self.case_sensitive || key.bytes().all(|it| it.is_ascii() && !it.is_ascii_uppercase());
        if stays { key.into() } else { fold_case(key).to_ascii_lowercase().into() }
    }
}

impl<K: AsRef<str>> FromIterator<(K, Value)> for Object {
    fn from_iter<I: IntoIterator<Item = (K, Value)>>(entries: I) -> Self {
        let mut object = Self::new();
        entries.into_iter().for_each(|(key, value)| object.insert(key.as_ref(), value));
        object
    }
}

/// Converts to uppercase one character at a time, like .NET's `OrdinalIgnoreCase`. A character is
/// left unchanged if its uppercase form has several characters.
pub fn fold_case(text: &str) -> String {
    if text.is_ascii() { text.to_ascii_uppercase() } else { text.chars().map(fold_char).collect() }
}

/// Returns the uppercase form of `c` if that form is a single character. Never maps a non-ASCII
/// character to ASCII.
fn fold_char(c: char) -> char {
    if c.is_ascii() {
        return c.to_ascii_uppercase();
    }
    // .NET does not fold the dotless i and the long s to `I` and `S`.
    if matches!(c, 'ı' | 'ſ') {
        return c;
    }
    let mut upper = c.to_uppercase();
    match (upper.next(), upper.next()) {
        (Some(one), None) => one,
        _ => c,
    }
}

impl Value {
    /// Copies the value recursively, so that every array and object in the copy has a new identity.
    pub(super) fn deep_copy(&self) -> Self {
        match self {
            Self::Array(array) => {
                let items = array.items.iter().map(Self::deep_copy).collect();
                Self::Array(Arc::new(Array { items, filtered: array.filtered }))
            }
            Self::Object(object) => {
                let mut object = Object::clone(object);
                object.entries.iter_mut().for_each(|(_, value)| *value = value.deep_copy());
                Self::object(object)
            }
            Self::Null | Self::Bool(_) | Self::Number(_) | Self::String(_) => self.clone(),
        }
    }

    pub fn string(text: impl Into<Arc<str>>) -> Self {
        Self::String(text.into())
    }

    pub fn array(items: Vec<Self>) -> Self {
        Self::Array(Arc::new(Array { items, filtered: false }))
    }

    pub fn object(object: Object) -> Self {
        Self::Object(Arc::new(object))
    }

    /// Creates an object whose values are all strings.
    pub fn strings<K: AsRef<str>, V: AsRef<str>>(pairs: impl IntoIterator<Item = (K, V)>) -> Self {
        Self::object(pairs.into_iter().map(|(key, it)| (key, Self::string(it.as_ref()))).collect())
    }

    /// The name of the value's type, as used in JSON output.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Null => "Null",
            Self::Bool(_) => "Boolean",
            Self::Number(_) => "Number",
            Self::String(_) => "String",
            Self::Array(_) => "Array",
            Self::Object(_) => "Object",
        }
    }

    /// Converts a JSON value. The keys of its objects become case-insensitive.
    pub fn from_json(value: &serde_json::Value) -> Self {
        Self::read_json(value, false)
    }

    /// Converts a JSON value. `case_sensitive` applies only to the outermost object, and is used
    /// for `env`.
    pub(super) fn read_json(value: &serde_json::Value, case_sensitive: bool) -> Self {
        match value {
            serde_json::Value::Null => Self::Null,
            serde_json::Value::Bool(bool) => Self::Bool(*bool),
            serde_json::Value::Number(number) => Self::Number(number.as_f64().unwrap_or(f64::NAN)),
            serde_json::Value::String(string) => Self::string(string.as_str()),
            serde_json::Value::Array(items) => {
                Self::array(items.iter().map(Self::from_json).collect())
            }
            serde_json::Value::Object(members) => {
                let mut object =
                    if case_sensitive { Object::case_sensitive() } else { Object::new() };
                for (key, value) in members {
                    object.insert(key, Self::from_json(value));
                }
                Self::object(object)
            }
        }
    }

    /// Converts the value to JSON. Whole numbers become integers. `NaN` and `Infinity` become
    /// strings, because JSON cannot represent them.
    pub fn to_json(&self) -> serde_json::Value {
        match self {
            Self::Null => serde_json::Value::Null,
            Self::Bool(bool) => (*bool).into(),
            Self::Number(number) => number_to_json(*number),
            Self::String(string) => (&**string).into(),
            Self::Array(array) => array.items.iter().map(Self::to_json).collect(),
            Self::Object(object) => serde_json::Value::Object(
                object.entries().map(|(key, value)| (key.to_owned(), value.to_json())).collect(),
            ),
        }
    }

    /// Formats the value as `toJSON` does, with two-space indentation and the same number format as
    /// `to_text`.
    pub fn to_pretty_json(&self) -> String {
        let mut out = String::new();
        self.write_pretty_json(&mut out, 0);
        out
    }

    fn write_pretty_json(&self, out: &mut String, level: usize) {
        let line = |out: &mut String, level: usize| {
            out.push('\n');
            out.extend(std::iter::repeat_n("  ", level));
        };
        match self {
            Self::Null => out.push_str("null"),
            Self::Bool(_) | Self::Number(_) => out.push_str(&self.to_text()),
            Self::String(string) => out.push_str(&quote(string)),
            Self::Array(array) if array.items.is_empty() => out.push_str("[]"),
            Self::Object(object) if object.is_empty() => out.push_str("{}"),
            Self::Array(array) => {
                for (at, item) in array.items.iter().enumerate() {
                    out.push(if at == 0 { '[' } else { ',' });
                    line(out, level + 1);
                    item.write_pretty_json(out, level + 1);
                }
                line(out, level);
                out.push(']');
            }
            Self::Object(object) => {
                for (at, (key, value)) in object.entries().enumerate() {
                    out.push(if at == 0 { '{' } else { ',' });
                    line(out, level + 1);
                    out.push_str(&quote(key));
                    out.push_str(": ");
                    value.write_pretty_json(out, level + 1);
                }
                line(out, level);
                out.push('}');
            }
        }
    }

    /// False for null, `false`, 0, NaN and the empty string. True for all other values.
    pub fn is_truthy(&self) -> bool {
        match self {
            Self::Null => false,
            Self::Bool(bool) => *bool,
            Self::Number(number) => *number != 0.0 && !number.is_nan(),
            Self::String(string) => !string.is_empty(),
            Self::Array(_) | Self::Object(_) => true,
        }
    }

    /// Whether the value is neither an array nor an object.
    pub const fn is_primitive(&self) -> bool {
        !matches!(self, Self::Array(_) | Self::Object(_))
    }

    /// Coerces the value to a number. Returns NaN if the value is not numeric.
    pub fn to_number(&self) -> f64 {
        match self {
            Self::Null => 0.0,
            Self::Bool(bool) => f64::from(u8::from(*bool)),
            Self::Number(number) => *number,
            Self::String(string) => super::number::from_text(string),
            Self::Array(_) | Self::Object(_) => f64::NAN,
        }
    }

    /// Coerces the value to a string, as `${{ }}` interpolation does.
    pub fn to_text(&self) -> String {
        match self {
            Self::Null => String::new(),
            Self::Bool(bool) => bool.to_string(),
            Self::Number(number) => super::number::to_text(*number),
            Self::String(string) => string.to_string(),
            Self::Array(_) => "Array".to_owned(),
            Self::Object(_) => "Object".to_owned(),
        }
    }
}

/// Implements `==`. Values of different types are compared as numbers. Strings are compared
/// case-insensitively, and arrays and objects by identity.
pub(crate) fn loosely_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Null, Value::Null) => true,
        (Value::Array(left), Value::Array(right)) => Arc::ptr_eq(left, right),
        (Value::Object(left), Value::Object(right)) => Arc::ptr_eq(left, right),
        _ => order(left, right) == Some(Ordering::Equal),
    }
}

/// Orders two primitive values. Returns `None` for NaN, for two nulls, and for arrays and objects.
pub(super) fn order(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::Null, Value::Null) => None,
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        (Value::String(left), Value::String(right)) => Some(order_text(left, right)),
        _ if left.is_primitive() && right.is_primitive() => {
            left.to_number().partial_cmp(&right.to_number())
        }
        _ => None,
    }
}

/// Compares uppercased UTF-16 code units, like .NET's `OrdinalIgnoreCase`.
fn order_text(left: &str, right: &str) -> Ordering {
    fold_case(left).encode_utf16().cmp(fold_case(right).encode_utf16())
}

fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// 2^53, up to which an `f64` represents every integer exactly. Whole numbers up to this size are
/// written as JSON integers.
const EXACT_INTEGER_MAX: f64 = 9_007_199_254_740_992.0;

#[allow(clippy::cast_possible_truncation, reason = "whole and in range")]
fn number_to_json(number: f64) -> serde_json::Value {
    let negative_zero = number == 0.0 && number.is_sign_negative();
    if number.fract() == 0.0 && number.abs() <= EXACT_INTEGER_MAX && !negative_zero {
        return (number as i64).into();
    }
    serde_json::Number::from_f64(number)
        .map_or_else(|| Value::Number(number).to_text().into(), serde_json::Value::Number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_lookup_is_the_same_with_and_without_an_index() {
        for others in [0, UNINDEXED_MAX - 2, UNINDEXED_MAX, 3 * UNINDEXED_MAX] {
            for (empty, folds) in [(Object::new(), true), (Object::case_sensitive(), false)] {
                let mut object = empty;
                let keys =
                    ["Os".to_owned()].into_iter().chain((0..others).map(|it| it.to_string()));
                for key in keys.chain(["Größe", "ſ", "OS"].map(str::to_owned)) {
                    object.insert(&key, Value::string(key.as_str()));
                }
                let got = ["Os", "os", "GRÖßE", "Größe", "ſ", "s", "x"]
                    .map(|key| object.get(key).map(Value::to_text).unwrap_or_default());
                let want = match folds {
                    true => ["OS", "OS", "Größe", "Größe", "ſ", "", ""],
                    false => ["Os", "", "", "Größe", "ſ", "", ""],
                };
                assert_eq!(got, want, "beside {others} others");
                assert_eq!(object.len(), others + 4 - usize::from(folds));
            }
        }
    }
}
