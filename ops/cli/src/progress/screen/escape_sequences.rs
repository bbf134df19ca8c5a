//! Removes terminal control sequences from job output, so that a job cannot change the user's
//! window title, clipboard or cursor.
//!
//! Colours are kept, but are reset at the end of each line.

use std::fmt::Write as _;

use vte::{Params, Parser, Perform};

use crate::ui::text::clean;

const RESET: &str = "\x1b[0m";

/// The prefix of runner markers such as `##[group]`.
const MARKER_PREFIX: &[u8] = b"##[";

/// Maximum number of bytes buffered from an unfinished line that starts with a marker.
const MARKER_LINE_BYTES_MAX: usize = 64;

/// Splits a line into a readable replacement for its leading marker and the rest of the line.
/// Returns `None` for `##[endgroup]`, which is not displayed.
pub(super) fn split_marker(line: &[u8]) -> Option<(&'static str, &[u8])> {
    const WORDS: [(&[u8], &str); 5] = [
        (b"##[group]", "▸ "),
        (b"##[error]", "error: "),
        (b"##[warning]", "warning: "),
        (b"##[notice]", "notice: "),
        (b"##[debug]", "debug: "),
    ];
    let marked = WORDS.iter().find_map(|(mark, word)| Some((*word, line.strip_prefix(*mark)?)));
    (!line.starts_with(b"##[endgroup]")).then(|| marked.unwrap_or(("", line)))
}

/// Returns the last non-blank version of a line that was redrawn with carriage returns, as progress
/// bars do.
pub fn last_drawn(line: &[u8]) -> Vec<u8> {
    let mut states = line.rsplit(|byte| *byte == b'\r').map(only_colours);
    states.find(|(_, has_text)| *has_text).map(|(text, _)| text).unwrap_or_default()
}

/// A streaming filter for a log that is written directly to a terminal.
///
/// The filter keeps carriage returns, so that the terminal can redraw lines. A chunk may end in the
/// middle of a character or a control sequence.
pub struct TerminalFilter {
    parser: Parser,
    kept: FilteredText,
    /// The start of the current line, buffered while the line may still begin with a marker.
    line_start: Option<Vec<u8>>,
}

impl TerminalFilter {
    pub fn new() -> Self {
        let kept = FilteredText { allowed: AllowedSequences::Erasing, ..FilteredText::default() };
        Self { parser: Parser::new(), kept, line_start: Some(Vec::new()) }
    }

    /// Filters the next chunk and returns the bytes to display.
    pub fn filter_chunk(&mut self, part: &[u8]) -> Vec<u8> {
        let mut shown = Vec::with_capacity(part.len());
        for piece in part.split_inclusive(|byte| b"\r\n".contains(byte)) {
            let end = piece.last().filter(|byte| b"\r\n".contains(byte));
            let text = &piece[..piece.len() - usize::from(end.is_some())];
            let mut is_shown = true;
            match &mut self.line_start {
                None => self.parser.advance(&mut self.kept, text),
                Some(begun) => {
                    begun.extend_from_slice(text);
                    let may_be_marked =
                        begun.iter().zip(MARKER_PREFIX).all(|(own, mark)| own == mark);
                    if end.is_some() || !may_be_marked || begun.len() > MARKER_LINE_BYTES_MAX {
                        is_shown = self.flush_line_start();
                    }
                }
            }
            shown.extend(std::mem::take(&mut self.kept.text).into_bytes());
            if let Some(end) = end {
                shown.extend(self.end().into_iter().chain(is_shown.then_some(*end)));
            }
        }
        shown
    }

    /// Ends the current line. Returns any buffered text and a colour reset, and discards an
    /// unterminated control sequence so that it cannot swallow later output.
    pub fn end(&mut self) -> Vec<u8> {
        self.flush_line_start();
        let FilteredText { text, is_coloured, .. } = std::mem::replace(self, Self::new()).kept;
        (text + if is_coloured { RESET } else { "" }).into_bytes()
    }

    /// Passes the buffered start of the line to the parser. Returns whether the line should be
    /// displayed.
    fn flush_line_start(&mut self) -> bool {
        let begun = self.line_start.take().unwrap_or_default();
        let Some((word, rest)) = split_marker(&begun) else { return false };
        self.kept.text.push_str(word);
        self.parser.advance(&mut self.kept, rest);
        true
    }
}

/// Removes all control sequences, including colours, and replaces line breaks with spaces. Used for
/// table cells.
pub fn strip_escape_sequences(text: &str) -> String {
    let mut kept = FilteredText { allowed: AllowedSequences::Nothing, ..FilteredText::default() };
    Parser::new().advance(&mut kept, text.replace(['\r', '\n'], " ").as_bytes());
    clean(&kept.text).into_owned()
}

/// Removes all control sequences except colours. Also returns whether any visible text remains.
fn only_colours(text: &[u8]) -> (Vec<u8>, bool) {
    // In UTF-8, the C1 control characters U+0080 to U+009F start with the byte 0xc2.
    let may_control = |byte: &u8| byte.is_ascii_control() && *byte != b'\t' || *byte == 0xc2;
    if !text.iter().any(may_control) {
        return (text.to_vec(), !text.trim_ascii().is_empty());
    }
    let mut kept = FilteredText::default();
    Parser::new().advance(&mut kept, text);
    if kept.is_coloured {
        kept.text.push_str(RESET);
    }
    (kept.text.into_bytes(), kept.has_text)
}

/// The control sequences that the filter keeps. Each level includes the previous levels.
#[derive(Default, PartialEq, PartialOrd)]
enum AllowedSequences {
    Nothing,
    #[default]
    Colours,
    /// Colours and "erase in line".
    Erasing,
}

#[derive(Default)]
struct FilteredText {
    text: String,
    has_text: bool,
    is_coloured: bool,
    allowed: AllowedSequences,
}

impl Perform for FilteredText {
    fn print(&mut self, letter: char) {
        if !letter.is_control() {
            self.text.push(letter);
            self.has_text |= !letter.is_whitespace();
        }
    }

    fn execute(&mut self, byte: u8) {
        self.text.extend((byte == b'\t').then_some('\t'));
    }

    fn csi_dispatch(&mut self, params: &Params, marks: &[u8], is_cut: bool, action: char) {
        let needs = match action {
            'm' => AllowedSequences::Colours,
            'K' => AllowedSequences::Erasing,
            _ => return,
        };
        if self.allowed >= needs && marks.is_empty() && !is_cut {
            let written =
                |parts: &[u16]| Vec::from_iter(parts.iter().map(u16::to_string)).join(":");
            let all = Vec::from_iter(params.iter().map(written)).join(";");
            let _ = write!(self.text, "\x1b[{all}{action}");
            if action == 'm' {
                self.is_coloured = all != "0";
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_colours_are_kept_and_reset_at_end_of_line() {
        for (line, want) in [
            ("\x1b[1;38:5:9mred\x1b[m\tplain °", "\x1b[1;38:5:9mred\x1b[0m\tplain °"),
            ("\x1b[32mopen", "\x1b[32mopen\x1b[0m"),
            ("a\x1b]0;title\x07b\x1b]0;title\x1b\\c\x1b]0;no end", "abc"),
            ("a\x1b[2J\x1b[?25l\x1b[>4;2m\x1b(0\x08\x07\u{9b}b", "ab"),
            ("10%\r\x1b[2K100%\r\r", "100%"),
            ("disk full\r\x1b[K", "disk full"),
        ] {
            assert_eq!(String::from_utf8_lossy(&last_drawn(line.as_bytes())), want, "{line:?}");
        }
    }

    #[test]
    fn hyperlink_is_reduced_to_its_text() {
        let line = "\x1b[31msee\x1b[0m\t\x1b]8;;https://example.com\x07E42\x1b]8;;\x07\rnow";
        assert_eq!(strip_escape_sequences(line), "see E42 now");
    }

    #[test]
    fn filter_output_is_independent_of_chunk_boundaries() {
        let log = "##[group]a\n# b\n##[endgroup]\n##[error]c ##[error]\n1%\r\x1b[K2%\x1b]0;no end\r\n\x1b[38;5;208m✓ ok\x1b[2J\n\n##".as_bytes();
        let want = "▸ a\n# b\nerror: c ##[error]\n1%\r\x1b[0K2%\r\n\x1b[38;5;208m✓ ok\x1b[0m\n\n##";
        for size in 1..=log.len() {
            let mut filter = TerminalFilter::new();
            let mut shown =
                Vec::from_iter(log.chunks(size).flat_map(|part| filter.filter_chunk(part)));
            shown.extend(filter.end());
            assert_eq!(String::from_utf8_lossy(&shown), want, "in parts of {size}");
        }
    }
}
