//! Preprocesses a file for the YAML library, and corrects the scalars and positions that the
//! library returns.

use std::borrow::Cow;

use super::SourcePosition;

/// The first code point used as a placeholder for a control character. The placeholders are at the
/// end of the private use area.
const PLACEHOLDER_BASE: u32 = 0x10_FF00;

pub(super) struct Source<'t> {
    /// The text for the YAML library, with control characters replaced by placeholders. YAML
    /// forbids control characters, but scripts use them for coloured output.
    pub(super) text: Cow<'t, str>,
    lines: Vec<&'t str>,
}

impl<'t> Source<'t> {
    pub(super) fn new(text: &'t str) -> Self {
        // Drop a final line that has only spaces. Otherwise it would be unclear whether a block
        // scalar ends with a newline.
        let text = Some(text.trim_end_matches(' ')).filter(|it| it.ends_with('\n')).unwrap_or(text);
        let is_refused = |it: char| it.is_control() && !"\0\t\n\r\u{85}".contains(it);
        let stand_in =
            |it: char| char::from_u32(PLACEHOLDER_BASE + u32::from(it)).filter(|_| is_refused(it));
        let lines = text.lines().collect();
        if !text.contains(is_refused) || text.contains(|it| u32::from(it) >= PLACEHOLDER_BASE) {
            return Self { text: text.into(), lines };
        }
        Self { text: text.chars().map(|it| stand_in(it).unwrap_or(it)).collect(), lines }
    }

    /// Turns the placeholders in a scalar back into control characters.
    pub(super) fn restore(&self, scalar: &mut Cow<'_, str>) {
        let meant = |it: char| u32::from(it).checked_sub(PLACEHOLDER_BASE).and_then(char::from_u32);
        if matches!(self.text, Cow::Owned(_)) {
            *scalar = scalar.chars().map(|it| meant(it).unwrap_or(it)).collect();
        }
    }

    /// Finds the start of a block scalar's text, given the position of its `|` or `>`.
    pub(super) fn block_start(&self, header: SourcePosition) -> Option<SourcePosition> {
        let mut lines = self.lines.iter().enumerate().skip(header.line as usize);
        lines
            .find_map(|(at, line)| Some(SourcePosition::at(at + 1, line.find(|it| it != ' ')? + 1)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::read;

    #[test]
    fn a_block_indicator_inside_brackets_suggests_quoting() {
        assert_eq!(
            read("v: [>=1]").unwrap_err().hint,
            Some("quote a value that starts with this character")
        );
    }

    /// The expected values match PyYAML, except for the control characters.
    #[test]
    fn blocks_and_control_characters_are_read_as_they_are_written() {
        for (text, want, line) in [
            ("k: |\n  a", "a", 2),
            ("k: |\n  a\n ", "a\n", 2),
            ("k: |\n  a\n\n  ", "a\n", 2),
            ("k: |+\n  a\n\n  ", "a\n\n", 2),
            ("k: | # c\n\n  a\n", "\na\n", 3),
            ("k: |\nb: c\n", "", 1),
            ("k:\ta", "a", 1),
            ("k:\n- 'a\nb'\n", "", 2),
            ("# it\u{92}s\nk: echo \u{1b}[1m\u{7f}\n", "echo \u{1b}[1m\u{7f}", 2),
        ] {
            let root = read(text).unwrap().unwrap();
            let value = root.member("k").unwrap();
            assert_eq!(
                (&*value.text().unwrap_or_default(), value.place.line),
                (want, line),
                "{text:?}"
            );
        }
    }
}
