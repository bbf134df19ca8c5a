//! The examples at the end of each command's help.

/// Formats the examples for a command's `after_help`. A line that starts with `#` is a comment.
///
/// The test `every_command_has_an_example_that_parses` parses every `stead` command in the
/// examples.
macro_rules! examples {
    ($($line:literal),+ $(,)?) => { concat!("Examples:", $("\n  ", $line),+) };
}
pub(crate) use examples;
