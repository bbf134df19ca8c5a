//! Shared helpers for the workflow parser: collecting diagnostics, reading the fields of mappings,
//! and validating expressions in strings.

use crate::Diagnostic;
use crate::action_reference::LockedCommits;
use crate::expression::parser::{self, Scope};
use crate::expression::template::{self, ConditionText, Piece};
use crate::expression::{ExpressionError, Value};
use crate::job::Text;

use super::allowed_contexts::Allowed;
use super::context_references::{Reference, visit_references};
use super::name_suggestions::{Suggestions, list};
use super::yaml::{Kind, Node, SourcePosition};

/// Maximum number of errors reported, as on GitHub.
pub(super) const ERRORS_MAX: usize = 10;

/// Maximum number of warnings reported.
pub(super) const WARNINGS_MAX: usize = 100;

/// Maximum number of errors stored. The earliest in file order are reported, and errors beyond this
/// limit are only counted.
const ERRORS_KEPT_MAX: usize = 50;

/// Maximum number of expressions per file that get an exact position, which is slow to compute.
/// Further expressions use the position of their string.
const PRECISE_PLACES_MAX: usize = 500;

/// Maximum length of a message in characters, as on GitHub.
const MESSAGE_MAX: usize = 500;

/// Reads typed values from a file's YAML nodes and collects errors and warnings.
#[derive(Debug, Default)]
pub(super) struct Reader<'a> {
    pub(super) file: &'a str,
    lines: Vec<&'a str>,
    pub(super) errors: Vec<Diagnostic>,
    pub(super) warnings: Vec<Diagnostic>,
    /// The context references in all expressions read so far.
    pub(super) references: Vec<Reference>,
    /// The pinned action commits, if a lock file covers this workflow.
    pub(super) locked: Option<&'a LockedCommits>,
    precise_places: usize,
    suggestions: Suggestions,
    /// The number of errors beyond [`ERRORS_KEPT_MAX`].
    more_errors: usize,
}

/// The key under which Steading's own settings go. `STEP_EXTENSION_KEYS` lists those that apply to
/// a step.
const EXTENSION_KEY: &str = "x-steading";
const STEP_EXTENSION_KEYS: [&str; 1] = ["cache"];
pub(super) const CACHE_KEYS: &[&str] =
    &["inputs", "outputs", "ignore", "env", "tools", "secrets", "network", "strict", "isolation"];

/// The recognized entries of a YAML mapping.
#[derive(Debug)]
pub(super) struct Fields<'n> {
    pub(super) place: SourcePosition,
    entries: Vec<(String, &'n Node, &'n Node)>,
}

impl<'n> Fields<'n> {
    pub(super) fn get(&self, name: &str) -> Option<&'n Node> {
        self.entries.iter().find(|(key, ..)| key == name).map(|(_, _, value)| *value)
    }

    /// The source position of the key `name`.
    pub(super) fn key_place(&self, name: &str) -> Option<SourcePosition> {
        self.entries.iter().find(|(key, ..)| key == name).map(|(_, key, _)| key.place)
    }
}

impl<'a> Reader<'a> {
    pub(super) fn new(file: &'a str, text: &'a str) -> Self {
        Self { file, lines: text.lines().collect(), ..Self::default() }
    }

    pub(super) fn error(&mut self, place: SourcePosition, message: impl Into<String>) {
        self.error_with_hint(place, message, "");
    }

    /// Records an error with a hint. An empty hint is omitted.
    pub(super) fn error_with_hint(
        &mut self,
        place: SourcePosition,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        if self.errors.len() == ERRORS_KEPT_MAX {
            self.more_errors += 1;
            return;
        }
        let hint = Some(hint.into()).filter(|hint| !hint.is_empty());
        self.errors.push(diagnostic(self.file, place, message.into(), hint, false));
    }

    pub(super) fn warning(
        &mut self,
        place: SourcePosition,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        if self.warnings.len() < WARNINGS_MAX {
            let hint = Some(hint.into());
            self.warnings.push(diagnostic(self.file, place, message.into(), hint, true));
        }
    }

    /// Returns a "did you mean" hint if one of `known` is close to `name`.
    pub(super) fn did_you_mean<S: AsRef<str>>(
        &self,
        name: &str,
        known: impl IntoIterator<Item = S>,
    ) -> Option<String> {
        self.suggestions.did_you_mean(name, known)
    }

    /// Returns the first ten errors in file order, followed by the warnings.
    pub(super) fn into_errors(mut self) -> Vec<Diagnostic> {
        self.errors.sort_by_key(|error| (error.line, error.column));
        if self.errors.len() > ERRORS_MAX {
            let more = self.errors.len() - ERRORS_MAX + self.more_errors;
            self.errors.truncate(ERRORS_MAX);
            let message = format!("and {more} more errors");
            self.errors.push(diagnostic(
                self.file,
                SourcePosition::default(),
                message,
                None,
                false,
            ));
        }
        let mut errors = std::mem::take(&mut self.errors);
        errors.append(&mut self.into_warnings());
        errors
    }

    /// Returns the warnings in file order.
    pub(super) fn into_warnings(mut self) -> Vec<Diagnostic> {
        self.warnings.sort_by_key(|warning| (warning.line, warning.column));
        self.warnings
    }

    /// Reads the fields of a mapping, and reports an error for each key that is not in `known`.
    /// Keys in `later` are reported as not supported yet.
    pub(super) fn fields<'n>(
        &mut self,
        node: &'n Node,
        what: &str,
        known: &[&str],
        later: &[&str],
    ) -> Option<Fields<'n>> {
        let mut entries = Vec::new();
        for (key, value) in self.mapping(node, what)? {
            let name = key.text().unwrap_or_default();
            if known.contains(&name.as_str()) {
                entries.push((name, key, value));
            } else if later.contains(&name.as_str()) {
                self.error(key.place, format!("`{name}` is not supported yet"));
            } else if template::has_expression(&name) {
                self.expression_not_allowed(key.place);
            } else {
                let below = [(EXTENSION_KEY, &STEP_EXTENSION_KEYS[..]), ("cache", CACHE_KEYS)];
                let above = below
                    .iter()
                    .find(|(above, keys)| known.contains(above) && keys.contains(&name.as_str()));
                let hint = match above {
                    Some((it, _)) => {
                        format!("move the key under `{it}`, as in `{it}: {{{name}: …}}`")
                    }
                    None if name == EXTENSION_KEY
                        && known.iter().any(|it| STEP_EXTENSION_KEYS.contains(it)) =>
                    {
                        format!("remove `{EXTENSION_KEY}` and put its keys directly at this level")
                    }
                    None => self
                        .did_you_mean(&name, known)
                        .unwrap_or_else(|| format!("valid keys: {}", list(known.iter().copied()))),
                };
                self.error_with_hint(key.place, format!("unknown key `{name}` in {what}"), hint);
            }
        }
        Some(Fields { place: node.place, entries })
    }

    pub(super) fn mapping<'n>(&mut self, node: &'n Node, what: &str) -> Option<&'n [(Node, Node)]> {
        if let Kind::Mapping(entries) = &node.kind {
            return Some(entries);
        }
        self.type_error(node, what, "a mapping");
        None
    }

    pub(super) fn sequence<'n>(&mut self, node: &'n Node, what: &str) -> Option<&'n [Node]> {
        if let Kind::Sequence(items) = &node.kind {
            return Some(items);
        }
        self.type_error(node, what, "a sequence");
        None
    }

    /// Reads a sequence, treating a single scalar as a sequence of one item.
    pub(super) fn one_or_more<'n>(&mut self, node: &'n Node, what: &str) -> &'n [Node] {
        match &node.kind {
            Kind::Sequence(items) => items,
            Kind::Scalar { .. } if !node.is_null() => std::slice::from_ref(node),
            Kind::Scalar { .. } | Kind::Mapping(_) => {
                self.type_error(node, what, "a string or a sequence of strings");
                &[]
            }
        }
    }

    pub(super) fn type_error(&mut self, node: &Node, what: &str, wanted: &str) {
        let found = node.describe();
        self.error(node.place, format!("{what} must be {wanted}, found {found}"));
    }

    pub(super) fn expression_not_allowed(&mut self, place: SourcePosition) {
        self.error_with_hint(place, "an expression is not allowed here", "use a literal value");
    }

    /// Reads a scalar that must not contain expressions.
    pub(crate) fn literal(&mut self, node: &Node, what: &str) -> Option<String> {
        let Some(text) = node.text() else {
            self.type_error(node, what, "a string");
            return None;
        };
        if template::has_expression(&text) {
            self.expression_not_allowed(node.place);
            return None;
        }
        Some(text)
    }

    /// Reads a non-empty scalar that must not contain expressions.
    pub(super) fn non_empty_literal(&mut self, node: &Node, what: &str) -> Option<String> {
        let text = self.literal(node, what)?;
        if text.is_empty() {
            self.error(node.place, format!("{what} must not be empty"));
            return None;
        }
        Some(text)
    }

    /// Reads a literal `true` or `false`.
    pub(super) fn literal_bool(&mut self, node: &Node, what: &str) -> Option<bool> {
        if let Kind::Scalar { value: Value::Bool(bool), .. } = node.kind {
            return Some(bool);
        }
        self.type_error(node, what, "`true` or `false`");
        None
    }

    /// Reads the literal boolean under `key`. Defaults to false.
    pub(super) fn flag(&mut self, fields: &Fields<'_>, key: &str) -> bool {
        fields.get(key).and_then(|node| self.literal_bool(node, &format!("`{key}`"))) == Some(true)
    }

    /// Reads a mapping key that may contain expressions or be `${{ insert }}`.
    pub(super) fn computed_name(
        &mut self,
        node: &Node,
        what: &str,
        allowed: Allowed,
    ) -> Option<String> {
        match node.text() {
            Some(name) if template::is_insert(&name) => Some(name),
            Some(name) if template::has_expression(&name) => {
                self.check_text(node, &name, allowed);
                Some(name)
            }
            _ => self.non_empty_literal(node, what),
        }
    }

    /// If the scalar is exactly one expression, returns its source without `${{ }}`. Reports no
    /// diagnostics.
    pub(super) fn single_expression(node: &Node) -> Option<String> {
        let text = node.text()?;
        match template::pieces(&text).as_deref() {
            Ok([Piece::Expression { source, .. }]) => Some(source.trim().to_owned()),
            _ => None,
        }
    }

    /// Reads one or more non-empty literal strings.
    pub(super) fn non_empty_literals(&mut self, node: &Node, what: &str) -> Vec<String> {
        let items = self.one_or_more(node, what);
        items.iter().filter_map(|item| self.non_empty_literal(item, what)).collect()
    }

    /// Reads a scalar and validates any expressions in it.
    pub(super) fn text(&mut self, node: &Node, what: &str, allowed: Allowed) -> Option<Text> {
        let Some(value) = node.text() else {
            self.type_error(node, what, "a string");
            return None;
        };
        self.check_text(node, &value, allowed);
        Some(node.place.text(value))
    }

    /// Like [`Self::text`], but rejects an empty string.
    pub(super) fn non_empty_text(
        &mut self,
        node: &Node,
        what: &str,
        allowed: Allowed,
    ) -> Option<Text> {
        let text = self.text(node, what, allowed)?;
        if text.value.is_empty() {
            self.error(node.place, format!("{what} must not be empty"));
            return None;
        }
        Some(text)
    }

    /// Reads `true`, `false` or a single expression.
    pub(super) fn bool_text(&mut self, node: &Node, what: &str, allowed: Allowed) -> Option<Text> {
        self.typed_text(node, what, allowed, "`true`, `false` or an expression", |value| {
            matches!(value, Value::Bool(_))
        })
    }

    /// Reads a number or a single expression.
    pub(super) fn number_text(
        &mut self,
        node: &Node,
        what: &str,
        allowed: Allowed,
    ) -> Option<Text> {
        let text = self.typed_text(node, what, allowed, "a number or an expression", |value| {
            matches!(value, Value::Number(_))
        })?;
        if matches!(&node.kind, Kind::Scalar { value: Value::Number(n), .. } if *n <= 0.0) {
            let message = format!("{what} should be greater than 0, found {}", text.value);
            let hint = match what.contains("timeout") {
                true => "a job with this timeout cannot start; on a step, 0 means no limit",
                false => "0 means no limit",
            };
            self.warning(node.place, message, hint);
        }
        Some(text)
    }

    fn typed_text(
        &mut self,
        node: &Node,
        what: &str,
        allowed: Allowed,
        wanted: &str,
        fits: fn(&Value) -> bool,
    ) -> Option<Text> {
        let text = self.text(node, what, allowed)?;
        let Kind::Scalar { value: literal, .. } = &node.kind else { return None };
        if !fits(literal) && !template::may_be_single_expression(&text.value) {
            self.type_error(node, what, wanted);
            return None;
        }
        Some(text)
    }

    /// Reads and validates an `if:` condition.
    pub(super) fn condition(&mut self, node: &Node, allowed: Allowed) -> Option<Text> {
        let Some(value) = node.text() else {
            self.type_error(node, "`if`", "an expression");
            return None;
        };
        match template::condition_text(&value) {
            Ok(ConditionText::Empty) => (),
            Ok(ConditionText::Expression { source, start }) => {
                self.check_expression(node, &value, source, start, allowed);
            }
            Ok(ConditionText::Mixed) => {
                self.check_text(node, &value, allowed);
                self.warning(
                    node.place,
                    "`if` is always true: text outside `${{ }}` turns the condition into a string",
                    "put the whole condition inside one `${{ }}`, or remove the `${{ }}`",
                );
            }
            Err(error) => self.expression_error(node, &value, &error, allowed),
        }
        Some(node.place.text(value))
    }

    fn check_text(&mut self, node: &Node, value: &str, allowed: Allowed) {
        match template::pieces(value) {
            Ok(pieces) => {
                for piece in pieces {
                    if let Piece::Expression { source, start } = piece {
                        self.check_expression(node, value, source, start, allowed);
                    }
                }
            }
            Err(error) => self.expression_error(node, value, &error, allowed),
        }
    }

    fn check_expression(
        &mut self,
        node: &Node,
        value: &str,
        source: &str,
        start: usize,
        allowed: Allowed,
    ) {
        let is_context =
            |name: &str| allowed.contexts.iter().any(|known| known.eq_ignore_ascii_case(name));
        let scope = Scope { is_context: &is_context, functions: allowed.functions };
        match parser::parse(source, &scope) {
            Ok(Some(tree)) => {
                visit_references(&tree, &mut |path, position, reaches_result| {
                    let place = self.place_within(node, value, start + position);
                    // If an expression does not name the secret that it reads, the job receives all
                    // secrets.
                    if path[0] == "secrets" && path.get(1).is_none_or(|name| name == "*") {
                        let hint = "reference each secret by name, as in `secrets.NAME`";
                        self.warning(
                            place,
                            "this expression gives the job every secret that is available to \
                             the run",
                            hint,
                        );
                    }
                    self.references.push(Reference { path, place, reaches_result });
                })
            }
            Ok(None) => (),
            Err(error) => self.expression_error(node, value, &error.within(source, start), allowed),
        }
    }

    fn expression_error(
        &mut self,
        node: &Node,
        value: &str,
        error: &ExpressionError,
        allowed: Allowed,
    ) {
        let place = self.place_within(node, value, error.offset);
        let message_starts_with = |what: &str| error.message.starts_with(what);
        let hint = if message_starts_with("Unrecognized named-value") {
            format!("contexts available here: {}", list(allowed.contexts.iter().copied()))
        } else if message_starts_with("Unrecognized function") {
            format!("functions available here: {}", list(allowed.functions.names()))
        } else if error.message.contains('"') {
            "use single quotes for strings in expressions".to_owned()
        } else if message_starts_with("Unexpected end of expression") {
            "expected a value or a closing bracket".to_owned()
        } else if message_starts_with(template::UNCLOSED) || message_starts_with(template::EMPTY) {
            "write an expression as `${{ … }}`".to_owned()
        } else {
            "run `stead expr 'EXPRESSION'` to test an expression".to_owned()
        };
        self.error_with_hint(place, format!("invalid expression: {}", error.message), hint);
    }

    /// Finds the source position of the character at `offset` in a scalar. Falls back to the start
    /// of the scalar for folded or escaped text.
    fn place_within(&mut self, node: &Node, value: &str, offset: usize) -> SourcePosition {
        self.precise_places += 1;
        if self.precise_places > PRECISE_PLACES_MAX {
            return node.place;
        }
        let before: String = value.chars().take(offset).collect();
        let block = matches!(node.kind, Kind::Scalar { block: true, .. });
        let lines = before.matches('\n').count();
        let in_line = before.chars().rev().take_while(|&c| c != '\n').count();
        if block {
            let first = usize::try_from(node.place.line).unwrap_or(0);
            let source = value.lines().nth(lines).unwrap_or_default();
            // The YAML scanner reports either the first line of the text or the line with the `|`.
            for line in [first + lines, first + lines + 1] {
                let Some(text) = self.lines.get(line.wrapping_sub(1)) else { continue };
                if text.trim_start() == source.trim_start() && !source.trim().is_empty() {
                    let indent =
                        text.chars().count() - source.chars().count().min(text.chars().count());
                    return SourcePosition::at(line, indent + in_line + 1);
                }
            }
            return node.place;
        }
        let line_text = usize::try_from(node.place.line)
            .ok()
            .and_then(|line| self.lines.get(line.wrapping_sub(1)))
            .copied()
            .unwrap_or_default();
        let start = usize::try_from(node.place.column).unwrap_or(1).saturating_sub(1);
        let rest: String = line_text.chars().skip(start).collect();
        let quote = usize::from(rest.starts_with(['"', '\'']));
        let written = rest.chars().skip(quote).collect::<String>();
        if written.starts_with(value.trim_end()) {
            let line = usize::try_from(node.place.line).unwrap_or(0);
            return SourcePosition::at(line, start + quote + offset + 1);
        }
        node.place
    }
}

pub(super) fn diagnostic(
    file: &str,
    place: SourcePosition,
    mut message: String,
    hint: Option<String>,
    warning: bool,
) -> Diagnostic {
    if let Some((end, _)) = message.char_indices().nth(MESSAGE_MAX) {
        message.truncate(end);
        message.push('…');
    }
    let SourcePosition { line, column } = place;
    Diagnostic { file: file.to_owned(), line, column, message, hint, warning }
}
