//! The examples at the end of each command's help.

/// Formats the examples for a command's `after_help`. A line that starts with `#` is a comment.
///
/// A test in `verbs/help.rs` parses every `stead` command in the examples.
macro_rules! examples {
    ($($line:literal),+ $(,)?) => { concat!("Examples:", $("\n  ", $line),+) };
}
pub(crate) use examples;
