//! Renders a log line as HTML, as a terminal would display it. ANSI colours are kept and other
//! escape sequences are removed.

use maud::{Html, html};
use vte::{Params, Parser, Perform};

/// CSS classes for the eight ANSI colours. Black and white use the page's text colour.
const COLOURS: [&str; 8] = ["", "red", "green", "yellow", "blue", "magenta", "cyan", ""];

#[derive(Clone, Copy, Default, PartialEq)]
struct Style {
    colour: &'static str,
    bold: bool,
}

#[derive(Default)]
struct Line {
    pieces: Vec<(Style, String)>,
    style: Style,
    /// A carriage return was seen, so the next character replaces the line, as in a progress bar.
    returned: bool,
}

pub(super) fn render(text: &str) -> Html {
    let mut line = Line::default();
    Parser::new().advance(&mut line, text.as_bytes());
    html! {
        @for (style, text) in &line.pieces {
            @if *style == Style::default() { (text) } @else { span.(style.colour).bold[style.bold] { (text) } }
        }
    }
}

impl Perform for Line {
    fn print(&mut self, c: char) {
        if std::mem::take(&mut self.returned) {
            self.pieces.clear();
        }
        match self.pieces.last_mut() {
            Some((style, text)) if *style == self.style => text.push(c),
            Some(_) | None => self.pieces.push((self.style, c.into())),
        }
    }

    fn execute(&mut self, byte: u8) {
        match byte {
            b'\t' => self.print('\t'),
            b'\r' => self.returned = true,
            _ => (),
        }
    }

    /// Select Graphic Rendition, ECMA-48 8.3.117.
    fn csi_dispatch(&mut self, params: &Params, _: &[u8], _: bool, action: char) {
        for code in params.iter().filter(|_| action == 'm').filter_map(|it| it.first()) {
            match code {
                0 => self.style = Style::default(),
                1 | 22 => self.style.bold = *code == 1,
                30..=37 | 90..=97 => self.style.colour = COLOURS[usize::from(code % 10)],
                39 => self.style.colour = "",
                // Ignore 256-colour and RGB codes and their arguments, because such colours may be
                // unreadable on the page.
                38 | 48 => return,
                _ => (),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn colours_stay_and_other_controls_go() {
        for (line, want) in [
            ("\x1b[1;31merror\x1b[0m: <a>", "<span class=\"red bold\">error</span>: &lt;a&gt;"),
            ("10%\r100%\r", "100%"),
            ("\x1b]8;;https://example.com\x07link\x1b]8;;\x07\x1b[2K\x1b[38;5;31m!", "link!"),
        ] {
            assert_eq!(super::render(line).into_string(), want);
        }
    }
}
