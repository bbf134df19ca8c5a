//! Parses YAML into a tree with source positions, with limits on size, depth and alias expansion.

mod preprocess;

use std::collections::{BTreeMap, BTreeSet};

use saphyr_parser::{Event, Marker, Parser, ScalarStyle, Tag};

use crate::expression::{Value, fold_case};
use crate::job::Text;
use preprocess::Source;

/// Maximum nesting depth of collections, as on GitHub.
const DEPTH_MAX: usize = 50;

/// Maximum number of nodes after alias expansion. A hand-written file within
/// [`steading_model::limits::PIPELINE_BYTES_MAX`] has fewer than half as many.
const NODES_MAX: usize = 300_000;

/// Maximum bytes of text after alias expansion, as on GitHub.
const TEXT_BYTES_MAX: usize = 10 << 20;

/// Part of the YAML library's error message for an under-indented line inside brackets or quotes.
const INDENTATION_ERROR: &str = "invalid indentation";

/// Part of the YAML library's error message for a comment without a preceding space.
const COMMENT_SPACING_ERROR: &str = "comments must be separated";

/// Maximum number of lines per file that are rewritten so that the YAML library accepts their
/// indentation or comment spacing. An under-indented line is shifted right by `MOVED_BY` columns.
const REPAIRS_MAX: usize = 100;
const MOVED_BY: u32 = 100;

/// A source position, with 1-based line and column.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SourcePosition {
    pub(super) line: u32,
    pub(super) column: u32,
}

impl SourcePosition {
    pub(super) fn at(line: usize, column: usize) -> Self {
        let number = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        Self { line: number(line), column: number(column) }
    }

    /// Creates a `Text` located at this position.
    pub(super) fn text(self, value: String) -> Text {
        Text { value, line: self.line, column: self.column }
    }
}

/// A YAML value and its start position.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) kind: Kind,
    pub(super) place: SourcePosition,
    /// The number of nodes in this subtree, including this node.
    nodes: usize,
    /// The bytes of scalar text in this subtree.
    bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) enum Kind {
    Scalar {
        /// The value according to the YAML 1.2 core schema. Never an array or object.
        value: Value,
        /// True for a literal block (`|`), whose lines correspond to lines in the file.
        block: bool,
        /// For a number, its source text, such as `3.10`.
        digits: Option<Box<str>>,
    },
    Sequence(Vec<Node>),
    Mapping(Vec<(Node, Node)>),
}

/// A YAML syntax error or an exceeded limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct YamlError {
    pub(super) place: SourcePosition,
    pub(super) message: String,
    pub(super) hint: Option<&'static str>,
}

impl Node {
    /// Approximate size of this node's source text with all aliases expanded.
    pub(super) fn expanded_bytes(&self) -> usize {
        self.bytes + self.nodes * ": ".len()
    }

    /// Returns a scalar as a string, formatting numbers and booleans as GitHub does. Returns `None`
    /// for collections.
    pub(super) fn text(&self) -> Option<String> {
        match &self.kind {
            Kind::Scalar { value, .. } => Some(value.to_text()),
            Kind::Sequence(_) | Kind::Mapping(_) => None,
        }
    }

    /// Returns a mapping's entries, or an empty slice for any other node.
    pub(super) fn members(&self) -> &[(Self, Self)] {
        match &self.kind {
            Kind::Mapping(entries) => entries,
            Kind::Scalar { .. } | Kind::Sequence(_) => &[],
        }
    }

    /// Looks up a key. Returns `None` if the key is missing or the node is not a mapping.
    pub(super) fn member(&self, name: &str) -> Option<&Self> {
        let found = self.members().iter().find(|(key, _)| key.text().as_deref() == Some(name));
        found.map(|(_, value)| value)
    }

    fn put_back(&mut self, moved: &BTreeSet<u32>) {
        self.place = put_back(self.place, moved);
        match &mut self.kind {
            Kind::Scalar { .. } => (),
            Kind::Sequence(items) => items.iter_mut().for_each(|item| item.put_back(moved)),
            Kind::Mapping(entries) => entries.iter_mut().for_each(|(key, value)| {
                key.put_back(moved);
                value.put_back(moved);
            }),
        }
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.kind, Kind::Scalar { value: Value::Null, .. })
    }

    /// Describes the node's type for error messages.
    pub(super) fn describe(&self) -> &'static str {
        match &self.kind {
            Kind::Scalar { value: Value::Null, .. } => "an empty value",
            Kind::Scalar { value: Value::Bool(_), .. } => "a boolean",
            Kind::Scalar { value: Value::Number(_), .. } => "a number",
            Kind::Scalar { .. } => "a string",
            Kind::Sequence(_) => "a sequence",
            Kind::Mapping(_) => "a mapping",
        }
    }
}

/// Parses one YAML document. Returns `None` if the text contains only comments or whitespace.
///
/// # Errors
///
/// Returns the first error and its position.
pub(super) fn read(text: &str) -> Result<Option<Node>, YamlError> {
    let mut lines: Option<Vec<String>> = None;
    let (mut moved, mut spaced) = (BTreeSet::new(), 0);
    let mut first: Option<YamlError> = None;
    loop {
        let now = lines.as_ref().map(|lines| lines.concat());
        match read_as_is(now.as_deref().unwrap_or(text)) {
            // Other parsers ignore indentation inside brackets and quotes, so indent the line and
            // retry.
            Err(error)
                if error.message.contains(INDENTATION_ERROR)
                    && moved.len() + spaced < REPAIRS_MAX =>
            {
                let mut line = error.place.line;
                first.get_or_insert_with(|| error.clone());
                if error.message.contains("quoted") {
                    // The error points at the opening quote, but the offending line is a later one.
                    line += 1;
                    while moved.contains(&line) {
                        line += 1;
                    }
                }
                if !moved.insert(line) {
                    return Err(first.unwrap_or(error));
                }
                let lines = lines.get_or_insert_with(|| split_lines(text));
                let Some(line) = lines.get_mut(line as usize - 1) else {
                    return Err(first.unwrap_or(error));
                };
                line.insert_str(0, &" ".repeat(MOVED_BY as usize));
            }
            // Other parsers also accept a comment directly after a quote or bracket, so insert a
            // space and retry.
            Err(error)
                if error.message.contains(COMMENT_SPACING_ERROR)
                    && moved.len() + spaced < REPAIRS_MAX =>
            {
                spaced += 1;
                let lines = lines.get_or_insert_with(|| split_lines(text));
                let line = lines.get_mut(error.place.line as usize - 1);
                if line.and_then(|line| put_space(line, error.place.column)).is_none() {
                    return Err(first.unwrap_or(error));
                }
            }
            // The earlier line repairs cannot have caused this error, because all earlier brackets
            // and quotes were closed. Report it as it is.
            Err(error)
                if is_independent_error(&error) && moved.last() < Some(&error.place.line) =>
            {
                return Err(error);
            }
            // Report the original error, because an unnecessary line repair may have caused the
            // current error.
            Err(error) => return Err(first.unwrap_or(error)),
            Ok(mut root) => {
                if let Some(root) = root.as_mut().filter(|_| !moved.is_empty()) {
                    root.put_back(&moved);
                }
                return Ok(root);
            }
        }
    }
}

fn is_independent_error(error: &YamlError) -> bool {
    !error.message.starts_with(NOT_YAML) || error.message.contains(COLON_IN_STRING_ERROR)
}

fn split_lines(text: &str) -> Vec<String> {
    text.split_inclusive('\n').map(str::to_owned).collect()
}

/// Inserts a space before the comment at `column`. Returns `None` if no comment starts there.
fn put_space(line: &mut String, column: u32) -> Option<()> {
    let (at, found) = line.char_indices().nth((column as usize).checked_sub(1)?)?;
    (found == '#').then(|| line.insert(at, ' '))
}

/// Maps a position in the repaired text back to the original file.
fn put_back(place: SourcePosition, moved: &BTreeSet<u32>) -> SourcePosition {
    let by = if moved.contains(&place.line) { MOVED_BY } else { 0 };
    SourcePosition { column: place.column.saturating_sub(by).max(1), ..place }
}

const NOT_YAML: &str = "invalid YAML";

/// Part of the YAML library's error message for `: ` inside an unquoted string.
const COLON_IN_STRING_ERROR: &str = "mapping values are not allowed";

fn read_as_is(text: &str) -> Result<Option<Node>, YamlError> {
    let (mut builder, source) = (Builder::default(), Source::new(text));
    let text = &*source.text;
    // The scanner adds a final newline to a block scalar even if the file has none.
    let open_end = if text.ends_with('\n') { usize::MAX } else { text.chars().count() };
    for event in Parser::new_from_str(text) {
        let (mut event, span) = event.map_err(|error| YamlError {
            place: place(error.marker()),
            message: format!("{NOT_YAML}: {}", error.info()),
            hint: Some(match error.info().contains(COLON_IN_STRING_ERROR) {
                true => "quote a value that contains `: `, or write it as a `|` block",
                false if error.info().starts_with("unexpected character") => {
                    "quote a value that starts with this character"
                }
                false => {
                    "check this line and the lines above for wrong indentation or an unclosed \
                     quote or bracket"
                }
            }),
        })?;
        let mut place = place(&span.start);
        if let Event::Scalar(text, style, ..) = &mut event {
            source.restore(text);
            let is_block = matches!(style, ScalarStyle::Literal | ScalarStyle::Folded);
            if is_block && !text.trim().is_empty() {
                place = source.block_start(place).unwrap_or(place);
            }
            if is_block && span.end.index() >= open_end && text.ends_with('\n') {
                text.to_mut().pop();
            }
        }
        builder.event(event, place)?;
    }
    Ok(builder.root)
}

fn place(marker: &Marker) -> SourcePosition {
    SourcePosition::at(marker.line(), marker.col() + 1)
}

fn fail(place: SourcePosition, message: impl Into<String>) -> YamlError {
    YamlError { place, message: message.into(), hint: None }
}

#[derive(Default)]
struct Builder {
    open: Vec<OpenCollection>,
    anchors: BTreeMap<usize, Node>,
    root: Option<Node>,
    documents: usize,
    nodes: usize,
    bytes: usize,
}

/// A sequence or mapping that is still being parsed.
struct OpenCollection {
    place: SourcePosition,
    anchor: usize,
    contents: Contents,
}

enum Contents {
    Sequence(Vec<Node>),
    Mapping { entries: Vec<(Node, Node)>, key: Option<Node>, keys: BTreeSet<String> },
}

impl Builder {
    fn event(&mut self, event: Event<'_>, place: SourcePosition) -> Result<(), YamlError> {
        match event {
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentEnd => Ok(()),
            Event::DocumentStart(_) => {
                self.documents += 1;
                if self.documents > 1 {
                    return Err(fail(place, "found a second YAML document; only one is allowed"));
                }
                Ok(())
            }
            Event::Scalar(text, style, anchor, tag) => {
                let value = resolve(&text, style, tag.as_deref(), place)?;
                let block = style == ScalarStyle::Literal;
                let bytes = text.len();
                let digits = matches!(value, Value::Number(_)).then(|| (*text).into());
                let kind = Kind::Scalar { value, block, digits };
                self.put(Node { kind, place, nodes: 1, bytes }, anchor)
            }
            Event::SequenceStart(anchor, tag) => {
                check_tag(tag.as_deref(), "seq", place)?;
                self.open(place, anchor, Contents::Sequence(Vec::new()))
            }
            Event::MappingStart(anchor, tag) => {
                check_tag(tag.as_deref(), "map", place)?;
                let (entries, keys) = (Vec::new(), BTreeSet::new());
                self.open(place, anchor, Contents::Mapping { entries, key: None, keys })
            }
            Event::SequenceEnd | Event::MappingEnd => self.close(),
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).cloned();
                let mut node = node.ok_or_else(|| YamlError {
                    place,
                    message: "recursive alias".to_owned(),
                    hint: Some("an alias cannot be used inside the value that its anchor defines"),
                })?;
                node.place = place;
                self.put(node, 0)
            }
        }
    }

    fn open(
        &mut self,
        place: SourcePosition,
        anchor: usize,
        contents: Contents,
    ) -> Result<(), YamlError> {
        if self.open.len() == DEPTH_MAX {
            let message = format!("YAML is nested more than {DEPTH_MAX} levels deep");
            return Err(fail(place, message));
        }
        self.open.push(OpenCollection { place, anchor, contents });
        Ok(())
    }

    fn close(&mut self) -> Result<(), YamlError> {
        let Some(OpenCollection { place, anchor, contents }) = self.open.pop() else {
            return Ok(());
        };
        let (kind, nodes, bytes) = match contents {
            Contents::Sequence(items) => {
                let (nodes, bytes) = sum(items.iter());
                (Kind::Sequence(items), nodes, bytes)
            }
            Contents::Mapping { entries, .. } => {
                let (nodes, bytes) = sum(entries.iter().flat_map(|(key, value)| [key, value]));
                (Kind::Mapping(entries), nodes, bytes)
            }
        };
        // The children are already counted, so subtract them before `put` counts the whole
        // collection.
        self.nodes -= nodes.min(self.nodes);
        self.bytes -= bytes.min(self.bytes);
        self.put(Node { kind, place, nodes: nodes + 1, bytes }, anchor)
    }

    /// Adds a finished node to its parent, enforcing the size limits.
    fn put(&mut self, node: Node, anchor: usize) -> Result<(), YamlError> {
        let place = node.place;
        self.nodes += node.nodes;
        self.bytes += node.bytes;
        if self.nodes > NODES_MAX || self.bytes > TEXT_BYTES_MAX {
            return Err(YamlError {
                place,
                message: format!(
                    "the file is too large: more than {NODES_MAX} values or {TEXT_BYTES_MAX} \
                     bytes of text"
                ),
                hint: Some("each use of an alias counts as a full copy of its value"),
            });
        }
        if anchor > 0 {
            // An anchor stores a copy of the node. Count the copy, because nested copies let a
            // small file expand enormously.
            self.nodes += node.nodes;
            self.bytes += node.bytes;
            self.anchors.insert(anchor, node.clone());
        }
        match self.open.last_mut().map(|open| &mut open.contents) {
            None => self.root = Some(node),
            Some(Contents::Sequence(items)) => items.push(node),
            Some(Contents::Mapping { entries, key, keys }) => match key.take() {
                Some(name) => entries.push((name, node)),
                None => {
                    check_key(&node, keys)?;
                    *key = Some(node);
                }
            },
        }
        Ok(())
    }
}

fn sum<'a>(nodes: impl Iterator<Item = &'a Node>) -> (usize, usize) {
    nodes.fold((0, 0), |(count, bytes), node| (count + node.nodes, bytes + node.bytes))
}

/// Checks that a mapping key is a scalar and is unique, ignoring case.
fn check_key(key: &Node, keys: &mut BTreeSet<String>) -> Result<(), YamlError> {
    let Some(text) = key.text() else {
        return Err(fail(
            key.place,
            format!("a mapping key must be a string, found {}", key.describe()),
        ));
    };
    if !keys.insert(fold_case(&text)) {
        return Err(YamlError {
            place: key.place,
            message: format!("`{text}` is already defined in this mapping"),
            hint: Some("keys must be unique, ignoring case"),
        });
    }
    Ok(())
}

/// Returns the part of a core schema tag after `tag:yaml.org,2002:`.
fn core_tag(tag: &Tag) -> Option<&str> {
    const CORE: &str = "tag:yaml.org,2002:";
    if tag.handle == CORE {
        return Some(&tag.suffix);
    }
    // A verbatim tag has no handle.
    tag.suffix.strip_prefix(CORE).filter(|_| tag.handle.is_empty())
}

fn check_tag(tag: Option<&Tag>, wanted: &str, place: SourcePosition) -> Result<(), YamlError> {
    match tag {
        Some(tag) if core_tag(tag) != Some(wanted) => Err(unknown_tag(tag, place)),
        _ => Ok(()),
    }
}

fn unknown_tag(tag: &Tag, place: SourcePosition) -> YamlError {
    let message = format!("the tag `{}{}` is not supported", tag.handle, tag.suffix);
    // A bare `!` is rejected too. YAML would drop it, which would invert the meaning of
    // `run: ! grep`.
    let hint = "YAML reads a leading `!` as a tag; put the value in quotes";
    YamlError { place, message, hint: Some(hint) }
}

/// Resolves a scalar's value from its tag, or else by the YAML 1.2 core schema.
fn resolve(
    text: &str,
    style: ScalarStyle,
    tag: Option<&Tag>,
    place: SourcePosition,
) -> Result<Value, YamlError> {
    let Some(tag) = tag else {
        return Ok(if style == ScalarStyle::Plain {
            core_value(text)
        } else {
            Value::string(text)
        });
    };
    let value = core_value(text);
    let name = core_tag(tag);
    let fits = match (name, &value) {
        (Some("str"), _) => return Ok(Value::string(text)),
        (Some("null"), Value::Null) | (Some("bool"), Value::Bool(_)) => true,
        (Some("float"), Value::Number(_)) => true,
        (Some("int"), Value::Number(number)) => number.fract() == 0.0,
        (Some("null" | "bool" | "float" | "int"), _) => false,
        _ => return Err(unknown_tag(tag, place)),
    };
    if fits {
        return Ok(value);
    }
    let name = name.unwrap_or_default();
    Err(fail(place, format!("`{text}` is not a valid `!!{name}` value")))
}

fn core_value(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        ".nan" | ".NaN" | ".NAN" => Value::Number(f64::NAN),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Value::Number(f64::INFINITY),
        "-.inf" | "-.Inf" | "-.INF" => Value::Number(f64::NEG_INFINITY),
        _ => core_number(text).map_or_else(|| Value::string(text), Value::Number),
    }
}

/// Parses a decimal, fractional, hexadecimal or octal number in the core schema's syntax. Rejects
/// whitespace and words such as `NaN` and `Infinity`.
fn core_number(text: &str) -> Option<f64> {
    let begins = text.strip_prefix(['+', '-']).unwrap_or(text);
    if !begins.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        return None;
    }
    let number = Value::string(text).to_number();
    (!number.is_nan() && !text.contains(char::is_whitespace)).then_some(number)
}
