//! What a job prints, without what would drive the reader's terminal: its title, its clipboard, its cursor. Colours stay, and end with their line.

use std::fmt::Write as _;

use vte::{Params, Parser, Perform};

use crate::text::clean;

const RESET: &str = "\x1b[0m";

/// What the runner's marks begin with.
const MARK: &[u8] = b"##[";

/// So much of a line with a mark waits for its end, bytes.
const MARKED_BYTES_MAX: usize = 64;

/// The word for the runner's mark that a line begins with, and the rest of it; none for the end of a group.
pub(super) fn in_words(line: &[u8]) -> Option<(&'static str, &[u8])> {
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

/// Of a line that was drawn again and again, as by a progress bar, the last state that has something to read.
pub fn last_drawn(line: &[u8]) -> Vec<u8> {
    let mut states = line.rsplit(|byte| *byte == b'\r').map(only_colours);
    states.find(|(_, has_text)| *has_text).map(|(text, _)| text).unwrap_or_default()
}

/// A log for a terminal, which draws lines again by itself. Its parts may end within a letter or a control.
pub struct Harmless {
    parser: Parser,
    kept: Kept,
    /// The line so far, while it may be one with a mark.
    begun: Option<Vec<u8>>,
}

impl Harmless {
    pub fn new() -> Self {
        let kept = Kept { passes: Passes::Erasing, ..Kept::default() };
        Self { parser: Parser::new(), kept, begun: Some(Vec::new()) }
    }

    /// What is to be shown of the next part.
    pub fn pass(&mut self, part: &[u8]) -> Vec<u8> {
        let mut shown = Vec::with_capacity(part.len());
        for piece in part.split_inclusive(|byte| b"\r\n".contains(byte)) {
            let end = piece.last().filter(|byte| b"\r\n".contains(byte));
            let text = &piece[..piece.len() - usize::from(end.is_some())];
            let mut is_shown = true;
            match &mut self.begun {
                None => self.parser.advance(&mut self.kept, text),
                Some(begun) => {
                    begun.extend_from_slice(text);
                    let may_be_marked = begun.iter().zip(MARK).all(|(own, mark)| own == mark);
                    if end.is_some() || !may_be_marked || begun.len() > MARKED_BYTES_MAX {
                        is_shown = self.begin();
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

    /// What is held back of a line, and what ends its colours. A control that has no end takes nothing later along.
    pub fn end(&mut self) -> Vec<u8> {
        self.begin();
        let Kept { text, is_coloured, .. } = std::mem::replace(self, Self::new()).kept;
        (text + if is_coloured { RESET } else { "" }).into_bytes()
    }

    /// Lets the beginning of the line go. Whether that is one to be shown.
    fn begin(&mut self) -> bool {
        let begun = self.begun.take().unwrap_or_default();
        let Some((word, rest)) = in_words(&begun) else { return false };
        self.kept.text.push_str(word);
        self.parser.advance(&mut self.kept, rest);
        true
    }
}

/// For a cell of a table: without colours too, and on one line.
pub fn plain(text: &str) -> String {
    let mut kept = Kept { passes: Passes::Nothing, ..Kept::default() };
    Parser::new().advance(&mut kept, text.replace(['\r', '\n'], " ").as_bytes());
    clean(&kept.text).into_owned()
}

/// And whether there is something to read in it.
fn only_colours(text: &[u8]) -> (Vec<u8>, bool) {
    // The controls from 0x80 to 0x9f begin with 0xc2.
    let may_control = |byte: &u8| byte.is_ascii_control() && *byte != b'\t' || *byte == 0xc2;
    if !text.iter().any(may_control) {
        return (text.to_vec(), !text.trim_ascii().is_empty());
    }
    let mut kept = Kept::default();
    Parser::new().advance(&mut kept, text);
    if kept.is_coloured {
        kept.text.push_str(RESET);
    }
    (kept.text.into_bytes(), kept.has_text)
}

/// Which controls do.
#[derive(Default, PartialEq, PartialOrd)]
enum Passes {
    Nothing,
    #[default]
    Colours,
    /// These, and what erases the line that the cursor is in.
    Erasing,
}

#[derive(Default)]
struct Kept {
    text: String,
    has_text: bool,
    is_coloured: bool,
    passes: Passes,
}

impl Perform for Kept {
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
            'm' => Passes::Colours,
            'K' => Passes::Erasing,
            _ => return,
        };
        if self.passes >= needs && marks.is_empty() && !is_cut {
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
    fn of_all_controls_only_colours_stay_and_none_outlasts_its_line() {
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
    fn a_cell_has_the_words_of_a_link_and_not_its_address() {
        let line = "\x1b[31msee\x1b[0m\t\x1b]8;;https://example.com\x07E42\x1b]8;;\x07\rnow";
        assert_eq!(plain(line), "see E42 now");
    }

    #[test]
    fn a_terminal_gets_the_same_wherever_a_log_is_cut() {
        let log = "##[group]a\n# b\n##[endgroup]\n##[error]c ##[error]\n1%\r\x1b[K2%\x1b]0;no end\r\n\x1b[38;5;208m✓ ok\x1b[2J\n\n##".as_bytes();
        let want = "▸ a\n# b\nerror: c ##[error]\n1%\r\x1b[0K2%\r\n\x1b[38;5;208m✓ ok\x1b[0m\n\n##";
        for size in 1..=log.len() {
            let mut harmless = Harmless::new();
            let mut shown = Vec::from_iter(log.chunks(size).flat_map(|part| harmless.pass(part)));
            shown.extend(harmless.end());
            assert_eq!(String::from_utf8_lossy(&shown), want, "in parts of {size}");
        }
    }
}
