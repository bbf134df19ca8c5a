//! Expands `strategy.matrix` into legs: the cross product of its variables (called vectors here),
//! minus `exclude`, plus `include`.

use std::collections::BTreeMap;

use steading_model::limits::{MATRIX_LEGS_MAX, NAME_BYTES_MAX, truncate_utf8};

use crate::expression::{Object, Value, loosely_equal};
use crate::job::{MatrixAxis, MatrixPosition};

/// Maximum number of keys in one combination. This bounds the size of a combination regardless of
/// how it was built.
const KEYS_MAX: usize = 256;

/// Maximum number of matrix variables (axes) recorded in a job's specification. With more axes,
/// jobs are not grouped, so `steading/split` refuses to divide a test suite among them.
const AXES_MAX: usize = 16;

/// Maximum number of combinations before `exclude` is applied.
const PRODUCT_MAX: usize = 4 * MATRIX_LEGS_MAX;

/// Maximum total number of values in `include` or in `exclude`. Each value is compared with every
/// combination.
const FILTER_VALUES_MAX: usize = 20_000;

/// The matrix values of one leg, which form its `matrix` context.
#[derive(Clone, Debug)]
pub struct Combination {
    entries: Vec<(String, Value)>,
    /// The number of leading entries that appear in the leg's name. These come from the matrix
    /// variables, or from the `include` entry that created the leg.
    named: usize,
}

impl Combination {
    /// Builds the leg's `matrix` context.
    pub fn context(&self) -> Value {
        Value::object(self.entries.iter().map(|(key, value)| (key, value.clone())).collect())
    }

    /// The comma-separated values that are appended to the job's name, such as `a, b`. Arrays and
    /// objects are flattened. The result may be empty.
    pub fn suffix(&self) -> String {
        let mut texts = Vec::new();
        self.entries[..self.named].iter().for_each(|(_, value)| collect_texts(value, &mut texts));
        texts.join(", ")
    }

    pub fn get(&self, key: &str) -> Option<&Value> {
        let found = self.entries.iter().find(|(known, _)| known.eq_ignore_ascii_case(key));
        found.map(|(_, value)| value)
    }

    fn set(&mut self, key: &str, value: &Value) {
        match self.entries.iter_mut().find(|(known, _)| known.eq_ignore_ascii_case(key)) {
            Some((_, old)) => *old = value.clone(),
            None => self.entries.push((key.to_owned(), value.clone())),
        }
    }
}

fn collect_texts(value: &Value, texts: &mut Vec<String>) {
    match value {
        Value::Array(items) => items.items().iter().for_each(|item| collect_texts(item, texts)),
        Value::Object(object) => {
            object.entries().for_each(|(_, value)| collect_texts(value, texts));
        }
        _ => texts.extend(Some(value.to_text()).filter(|text| !text.is_empty())),
    }
}

/// Expands an evaluated matrix into its legs. The first variable changes slowest.
///
/// # Errors
///
/// Returns a message for the workflow's author.
pub fn combinations(matrix: &Value) -> Result<Vec<Combination>, String> {
    let Value::Object(matrix) = matrix else {
        return Err(format!("the matrix must be an object, found {}", describe(matrix)));
    };
    let mut vectors: Vec<(&str, &[Value])> = Vec::new();
    let (mut include, mut exclude) = (Vec::new(), Vec::new());
    for (key, value) in matrix.entries() {
        match key {
            "include" => include = filters("include", value)?,
            "exclude" => exclude = filters("exclude", value)?,
            _ => {
                let Value::Array(items) = value else {
                    let what = describe(value);
                    return Err(format!("matrix variable `{key}` must be an array, found {what}"));
                };
                if items.items().is_empty() {
                    return Err(format!("matrix variable `{key}` has no values"));
                }
                vectors.push((key, items.items()));
            }
        }
    }
    if vectors.is_empty() && include.is_empty() {
        return Err("the matrix requires at least one variable or an `include`".to_owned());
    }
    let mut legs =
        product(&vectors, if exclude.is_empty() { MATRIX_LEGS_MAX } else { PRODUCT_MAX })?;
    for filter in &exclude {
        for (key, _) in filter.entries() {
            if !vectors.iter().any(|(vector, _)| vector.eq_ignore_ascii_case(key)) {
                return Err(format!("`exclude` refers to unknown matrix variable `{key}`"));
            }
        }
        legs.retain(|leg| !matches(leg, filter));
    }
    if legs.len() > MATRIX_LEGS_MAX {
        return Err(too_many(MATRIX_LEGS_MAX));
    }
    add_included(&mut legs, &vectors, &include)?;
    Ok(legs)
}

/// Computes each combination's position in the matrix. Returns an empty list if there is only one
/// combination.
pub fn positions(all: &[Combination]) -> Vec<MatrixPosition> {
    if all.len() < 2 {
        return Vec::new();
    }
    let names = all.iter().flat_map(|it| &it.entries[..it.named]).map(|it| it.0.to_lowercase());
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    names.dedup();
    // Build one column per matrix variable. To make comparisons cheap, each value is represented by
    // the index of the first combination that has it.
    let has_too_many_names = names.len() > KEYS_MAX;
    let columns = names.into_iter().take(KEYS_MAX).map(|name| {
        let column =
            first_equal(all.iter().map(|it| it.get(&name).map(|it| it.to_json().to_string())));
        (name, column)
    });
    let mut columns = Vec::from_iter(columns.filter(|(_, column)| column.iter().any(|it| *it > 0)));
    if columns.is_empty() {
        // The combinations are all equal, and form one group.
        columns.push((all[0].entries[0].0.clone(), vec![0; all.len()]));
    }
    let mut positions =
        Vec::from_iter((0..all.len()).map(|index| MatrixPosition { index, axes: Vec::new() }));
    let is_ambiguous = has_too_many_names || columns.len() > AXES_MAX;
    for (name, _) in columns.iter().take(AXES_MAX) {
        let others = columns.iter().filter(|it| it.0 != *name);
        let firsts = match is_ambiguous {
            true => Vec::from_iter(0..all.len()),
            false => first_equal(
                (0..all.len()).map(|at| Vec::from_iter(others.clone().map(|it| it.1[at]))),
            ),
        };
        let mut sizes = vec![0; all.len()];
        firsts.iter().for_each(|first| sizes[*first] += 1);
        for (position, first) in positions.iter_mut().zip(firsts) {
            let name = truncate_utf8(name, NAME_BYTES_MAX).to_owned();
            position.axes.push(MatrixAxis { name, first, jobs: sizes[first] });
        }
    }
    positions
}

/// For each item, the index of the first item that equals it.
fn first_equal<T: Ord>(items: impl Iterator<Item = T>) -> Vec<usize> {
    let mut firsts = BTreeMap::new();
    items.enumerate().map(|(at, item)| *firsts.entry(item).or_insert(at)).collect()
}

const fn describe(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

fn filters(name: &str, value: &Value) -> Result<Vec<Object>, String> {
    let items = match value {
        Value::Array(items) => items.items(),
        Value::Null => &[],
        _ => return Err(format!("`{name}` must be an array, found {}", describe(value))),
    };
    let mut values = 0;
    let entries = items.iter().map(|item| match item {
        Value::Object(object) if object.is_empty() => {
            Err(format!("an entry of `{name}` has no values"))
        }
        Value::Object(object) => {
            values += object.len();
            if values > FILTER_VALUES_MAX {
                return Err(format!("`{name}` has more than {FILTER_VALUES_MAX} values"));
            }
            Ok((**object).clone())
        }
        _ => Err(format!("an entry of `{name}` must be an object, found {}", describe(item))),
    });
    entries.collect()
}

fn too_many(max: usize) -> String {
    format!("the matrix has more than {max} combinations")
}

fn too_many_keys() -> String {
    format!("a matrix combination has more than {KEYS_MAX} keys")
}

/// The cross product of the matrix variables. Empty if there are no variables.
fn product(vectors: &[(&str, &[Value])], max: usize) -> Result<Vec<Combination>, String> {
    if vectors.is_empty() {
        return Ok(Vec::new());
    }
    let sizes = vectors.iter().map(|(_, values)| values.len());
    let size = sizes.fold(1_usize, usize::saturating_mul);
    // Check the size before allocating any combinations.
    if size > max {
        return Err(too_many(max));
    }
    if vectors.len() > KEYS_MAX {
        return Err(too_many_keys());
    }
    let mut legs = vec![Combination { entries: Vec::new(), named: vectors.len() }];
    for (key, values) in vectors {
        legs = legs
            .iter()
            .flat_map(|leg| {
                values.iter().map(|value| {
                    let mut leg = leg.clone();
                    leg.entries.push(((*key).to_owned(), value.clone()));
                    leg
                })
            })
            .collect();
    }
    Ok(legs)
}

/// Applies `include`. The keys of an entry that are matrix variables select legs, and the entry's
/// other keys are added to those legs. An entry that selects no leg becomes a new leg, which later
/// entries cannot select.
fn add_included(
    legs: &mut Vec<Combination>,
    vectors: &[(&str, &[Value])],
    include: &[Object],
) -> Result<(), String> {
    let is_vector = |key: &str| vectors.iter().any(|(vector, _)| vector.eq_ignore_ascii_case(key));
    let of_vectors = legs.len();
    for entry in include {
        let chooses = entry.entries().filter(|(key, _)| is_vector(key));
        let filter: Object = chooses.map(|(key, value)| (key, value.clone())).collect();
        let mut found = false;
        for leg in legs[..of_vectors].iter_mut().filter(|leg| matches(leg, &filter)) {
            found = true;
            for (key, value) in entry.entries().filter(|(key, _)| !is_vector(key)) {
                leg.set(key, value);
            }
            if leg.entries.len() > KEYS_MAX {
                return Err(too_many_keys());
            }
        }
        if !found {
            // Put the matrix variables first, as GitHub does. The order determines the job's name,
            // which required status checks refer to.
            let others = entry.entries().filter(|(key, _)| !is_vector(key));
            let entries = filter.entries().chain(others);
            let entries: Vec<_> =
                entries.map(|(key, value)| (key.to_owned(), value.clone())).collect();
            let named = entries.len();
            legs.push(Combination { entries, named });
        }
        if legs.len() > MATRIX_LEGS_MAX {
            return Err(too_many(MATRIX_LEGS_MAX));
        }
    }
    Ok(())
}

fn matches(leg: &Combination, filter: &Object) -> bool {
    filter.entries().all(|(key, wanted)| value_matches(leg.get(key), wanted))
}

/// Whether `value` matches an `include` or `exclude` filter, comparing leaves with `==`. Members
/// that the filter omits match anything, and missing members count as null.
fn value_matches(value: Option<&Value>, wanted: &Value) -> bool {
    match (value, wanted) {
        (value, Value::Object(wanted)) => wanted.entries().all(|(key, wanted)| {
            let Some(Value::Object(object)) = value else { return value_matches(None, wanted) };
            value_matches(object.get(key), wanted)
        }),
        (value, Value::Array(wanted)) => wanted.items().iter().enumerate().all(|(at, wanted)| {
            let Some(Value::Array(array)) = value else { return value_matches(None, wanted) };
            value_matches(array.items().get(at), wanted)
        }),
        (value, wanted) => loosely_equal(value.unwrap_or(&Value::Null), wanted),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, json};

    use super::*;

    #[test]
    fn excluded_combinations_do_not_count_toward_the_limit() {
        let legs = |count: u32, exclude| {
            let matrix = json!({"a": [1, 2], "b": Vec::from_iter(0..count), "exclude": [exclude]});
            combinations(&Value::from_json(&matrix)).map(|legs| legs.len())
        };
        assert_eq!(legs(256, json!({"a": 1})), Ok(256));
        assert_eq!(legs(257, json!({"a": 1})), Err(too_many(256)));
        assert_eq!(legs(513, json!({"a": 1})), Err(too_many(1_024)));
    }

    #[test]
    fn oversized_matrices_are_rejected_before_expansion() {
        let keys = |count: usize, value: serde_json::Value| -> serde_json::Value {
            (0..count).map(|n| (format!("k{n}"), value.clone())).collect::<Map<_, _>>().into()
        };
        let with = |name: &str, entries: Vec<serde_json::Value>| json!({"a": [1], name: entries});
        for (matrix, why) in [
            (keys(257, json!([1])), "a matrix combination has more than 256 keys"),
            (
                with("include", vec![keys(256, json!(1))]),
                "a matrix combination has more than 256 keys",
            ),
            (
                with("include", vec![keys(250, json!(1)); 81]),
                "`include` has more than 20000 values",
            ),
            (with("exclude", vec![json!({})]), "an entry of `exclude` has no values"),
        ] {
            assert_eq!(combinations(&Value::from_json(&matrix)).unwrap_err(), why);
        }
    }
}
