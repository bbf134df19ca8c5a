//! Parses workflow commands in a step's output: `::NAME KEY=VALUE,…::DATA` and the older
//! `##[NAME KEY=VALUE;…]DATA`.

/// Maximum length of a command line, in bytes. A longer line is treated as text. The limit exceeds
/// the largest output that a job may set.
const COMMAND_BYTES_MAX: usize = 2 << 20;

/// Characters that end a line.
pub(crate) const LINE_ENDS: [char; 2] = ['\r', '\n'];

/// The recognized command names. A line with any other name is treated as text.
const NAMES: [&str; 16] = [
    "add-mask",
    "add-matcher",
    "add-path",
    "debug",
    "echo",
    "endgroup",
    "error",
    "group",
    "notice",
    "remove-matcher",
    "save-state",
    "set-env",
    "set-output",
    "stop-commands",
    "warning",
    "internal-set-repo-path",
];

/// A parsed workflow command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Command {
    /// The command name, in lowercase.
    pub(crate) name: String,
    pub(crate) properties: Vec<(String, String)>,
    pub(crate) data: String,
}

impl Command {
    /// Parses `line` as a command, regardless of any earlier `stop-commands`.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        parse(line.trim_end_matches(LINE_ENDS))
    }

    /// Returns the non-empty value of a property. The name is matched case-insensitively.
    pub(crate) fn property(&self, name: &str) -> Option<&str> {
        let found = self.properties.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    }
}

/// A segment of a step's output.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Piece<'a> {
    Text(&'a str),
    /// A complete line that looks like a command, including its line ending.
    Line(&'a str),
    /// The start of a line that looks like a command but exceeds the length limit.
    Overlong(&'a str),
}

/// Splits one output stream into plain text and lines that may be commands.
///
/// Plain text is passed on immediately, and only a possible command is buffered until its line
/// ends. Invalid UTF-8 is replaced, so that it cannot hide an adjacent command or secret.
#[derive(Debug, Default)]
pub(crate) struct LineSplitter {
    /// The bytes of an incomplete UTF-8 character.
    partial_char: Vec<u8>,
    /// The buffered start of a possible command. Empty while plain text is being passed on.
    line: String,
    /// True if the current line is known to be plain text.
    in_text: bool,
    /// True after a command that ended with a carriage return. A directly following newline is
    /// dropped with the command.
    after_command: bool,
}

impl LineSplitter {
    /// Consumes `bytes` and calls `is_command` for each complete piece. The callback returns true
    /// if the piece was a command.
    pub(crate) fn push(&mut self, bytes: &[u8], mut is_command: impl FnMut(Piece<'_>) -> bool) {
        if self.partial_char.is_empty()
            && let Ok(text) = std::str::from_utf8(bytes)
        {
            return self.take(text, &mut is_command);
        }
        let mut all = std::mem::take(&mut self.partial_char);
        all.extend_from_slice(bytes);
        let mut text = String::with_capacity(all.len());
        let mut chunks = all.utf8_chunks().peekable();
        while let Some(chunk) = chunks.next() {
            text.push_str(chunk.valid());
            match std::str::from_utf8(chunk.invalid()) {
                // The character is incomplete rather than invalid, so wait for more bytes.
                Err(error) if error.error_len().is_none() && chunks.peek().is_none() => {
                    self.partial_char = chunk.invalid().to_vec();
                }
                Err(_) => text.push(char::REPLACEMENT_CHARACTER),
                Ok(_) => (),
            }
        }
        self.take(&text, &mut is_command);
    }

    /// Flushes buffered data at the end of the stream.
    pub(crate) fn finish(&mut self, mut is_command: impl FnMut(Piece<'_>) -> bool) {
        if !std::mem::take(&mut self.partial_char).is_empty() {
            self.take(char::REPLACEMENT_CHARACTER.encode_utf8(&mut [0; 4]), &mut is_command);
        }
        let line = std::mem::take(&mut self.line);
        if !line.is_empty() {
            is_command(Piece::Line(&line));
        }
        *self = Self::default();
    }

    fn take(&mut self, text: &str, is_command: &mut impl FnMut(Piece<'_>) -> bool) {
        let mut rest = text;
        while !rest.is_empty() {
            if std::mem::take(&mut self.after_command)
                && let Some(after) = rest.strip_prefix('\n')
            {
                rest = after;
                continue;
            }
            let (part, after) = rest.split_at(line_end(rest));
            rest = after;
            // Fast path: most lines are plain text and need no copy.
            if self.line.is_empty() && !part.contains('#') && !may_be_command(part) {
                is_command(Piece::Text(part));
                self.in_text = !part.ends_with(LINE_ENDS);
                continue;
            }
            self.line.push_str(part);
            let whole = self.line.ends_with(LINE_ENDS);
            if let Some(at) = old_command(&self.line, self.in_text) {
                let before: String = self.line.drain(..at).collect();
                if !before.is_empty() {
                    is_command(Piece::Text(&before));
                }
                self.in_text = false;
            }
            let possible = !self.in_text && may_be_command(&self.line);
            if !possible {
                // Hold back trailing `#` characters, which may start an old-style command.
                let hashes = self.line.bytes().rev().take(2).take_while(|byte| *byte == b'#');
                let text: String = self.line.drain(..self.line.len() - hashes.count()).collect();
                if !text.is_empty() {
                    is_command(Piece::Text(&text));
                }
                self.in_text = !whole;
                continue;
            }
            if !whole && self.line.len() <= COMMAND_BYTES_MAX {
                continue;
            }
            let line = std::mem::take(&mut self.line);
            self.in_text = !whole;
            if whole {
                self.after_command = is_command(Piece::Line(&line)) && line.ends_with('\r');
            } else {
                is_command(Piece::Overlong(&line));
            }
        }
    }
}

/// Recognizes commands in both output streams of a step, honouring `stop-commands`.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommandReader {
    /// The token that resumes command processing after `::stop-commands::`.
    stop_token: Option<String>,
}

impl CommandReader {
    /// Treats all lines as text until `::TOKEN::` appears.
    pub(crate) fn stop(&mut self, token: String) {
        self.stop_token = Some(token);
    }

    /// Parses `line` as a command. Returns `None` for plain text and while commands are stopped.
    pub(crate) fn read(&mut self, line: &str) -> Option<Command> {
        let line = line.trim_end_matches(LINE_ENDS);
        let Some(token) = &self.stop_token else {
            return parse(line);
        };
        let behind =
            line.trim_start().strip_prefix("::").and_then(|it| it.strip_prefix(token.as_str()));
        if behind.is_some_and(|it| it.starts_with("::")) {
            self.stop_token = None;
        }
        None
    }
}

/// Whether `name` is the name of a workflow command.
pub(crate) fn is_command_name(name: &str) -> bool {
    NAMES.iter().any(|known| known.eq_ignore_ascii_case(name))
}

/// Returns the offset just past the first line ending. A lone carriage return also ends a line,
/// because a command can follow a redrawn progress line.
fn line_end(text: &str) -> usize {
    match text.bytes().position(|byte| matches!(byte, b'\r' | b'\n')) {
        Some(at) if text[at..].starts_with("\r\n") => at + 2,
        Some(at) => at + 1,
        None => text.len(),
    }
}

fn may_be_command(line: &str) -> bool {
    let text = line.trim_start();
    matches!(text.as_bytes(), b"" | b":" | b"#" | b"##" | [b':', b':', ..] | [b'#', b'#', b'[', ..])
}

/// Returns the offset of an old-style `##[` command that follows other text. GitHub's runner
/// accepts such a command anywhere in a line. `in_text` is true if part of the line has already
/// been passed on.
fn old_command(line: &str, in_text: bool) -> Option<usize> {
    let at = line.find("##[")?;
    let before = line[..at].trim_start();
    (in_text || !before.is_empty() && !before.starts_with("::")).then_some(at)
}

fn parse(line: &str) -> Option<Command> {
    let line = line.trim_start();
    if let Some(rest) = line.strip_prefix("::") {
        let (head, data) = rest.split_once("::")?;
        return command(head, ',', unescape(data, &[]), |value| {
            unescape(value, &[("%3A", ":"), ("%2C", ",")])
        });
    }
    let (head, data) = line.strip_prefix("##[")?.split_once(']')?;
    let escapes = [("%3B", ";"), ("%5D", "]")];
    command(head, ';', unescape(data, &escapes), |value| unescape(value, &escapes))
}

fn command(
    head: &str,
    separator: char,
    data: String,
    unescape: impl Fn(&str) -> String,
) -> Option<Command> {
    let (name, properties) = head.split_once(' ').unwrap_or((head, ""));
    if !is_command_name(name) {
        return None;
    }
    let properties = properties
        .split(separator)
        .filter_map(|pair| pair.trim().split_once('='))
        .map(|(key, value)| (key.to_owned(), unescape(value)))
        .collect();
    Some(Command { name: name.to_ascii_lowercase(), properties, data })
}

/// Decodes percent escapes. `%25` is decoded last, so that no escape is decoded twice.
fn unescape(value: &str, more: &[(&str, &str)]) -> String {
    let mut value = value.replace("%0D", "\r").replace("%0A", "\n");
    for (escaped, plain) in more {
        value = value.replace(escaped, plain);
    }
    value.replace("%25", "%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_separated_from_text() {
        check("plain\n", "text plain\n");
        check("::debug::hello\n", "debug [] hello");
        check("  ::debug::hello\r\n", "debug [] hello");
        check(
            "::ERROR file=a.c,line=3,title=a%2Cb::one%0Atwo%25\n",
            "error [file=a.c line=3 title=a,b] one\ntwo%",
        );
        check("##[error code=1;b=x%3By]data%5D\n", "error [code=1 b=x;y] data]");
        check("::unknown::x\n", "text ::unknown::x\n");
        check("::notice\n", "text ::notice\n");
        check("say ::notice::x\n", "text say ::notice::x\n");
        check("say ##[notice]x\n", "notice [] x; text say ");
        check("a # b ## c ##\n", "text a # b ## c ##\n");
        check("::set-output name=a::b::c\n", "set-output [name=a] b::c");
        check("::group::no newline at the end", "group [] no newline at the end");
        check(":: ::\n", "text :: ::\n");
    }

    #[test]
    fn commands_are_found_after_carriage_returns_and_invalid_utf8() {
        check("50%\r::notice::seen\r\n", "notice [] seen; text 50%\r");
        check("50%\r::notice::seen\rrest\n", "notice [] seen; text 50%\rrest\n");
        check("::unknown::x\r\n", "text ::unknown::x\r\n");
        check(
            b"\xe2\x82\n::notice::a\xffb\n\xe2\x82\xac\xe2",
            "notice [] a\u{fffd}b; text \u{fffd}\n€\u{fffd}",
        );
    }

    #[test]
    fn nothing_is_a_command_between_a_stop_and_its_token() {
        let mut seen = Vec::new();
        let mut commands = CommandReader::default();
        for line in
            ["::stop-commands::T0\n", "::error::no\n", "::T1::\n", "::T0::\n", "::error::yes\n"]
        {
            if let Some(command) = commands.read(line) {
                if command.name == "stop-commands" {
                    commands.stop(command.data.clone());
                }
                seen.push(command.data);
            }
        }
        assert_eq!(seen, ["T0", "yes"]);
    }

    #[test]
    fn text_does_not_wait_for_its_newline() {
        let mut passed = String::new();
        LineSplitter::default().push(b"progress 10%", |piece| match piece {
            Piece::Text(text) => {
                passed.push_str(text);
                false
            }
            Piece::Line(_) | Piece::Overlong(_) => panic!("not a command"),
        });
        assert_eq!(passed, "progress 10%");
    }

    /// Asserts that `input` produces `want` for every chunk size.
    fn check(input: impl AsRef<[u8]>, want: &str) {
        let input = input.as_ref();
        for size in 1..=input.len() {
            let (mut text, mut found) = (String::new(), Vec::new());
            let (mut lines, mut commands) = (LineSplitter::default(), CommandReader::default());
            let mut each = |piece: Piece<'_>| {
                let line = match piece {
                    Piece::Line(line) => line,
                    Piece::Text(line) | Piece::Overlong(line) => {
                        text.push_str(line);
                        return false;
                    }
                };
                let Some(command) = commands.read(line) else {
                    text.push_str(line);
                    return false;
                };
                let properties: Vec<String> =
                    command.properties.iter().map(|(k, v)| format!("{k}={v}")).collect();
                let properties = properties.join(" ");
                found.push(format!("{} [{properties}] {}", command.name, command.data));
                true
            };
            for bytes in input.chunks(size) {
                lines.push(bytes, &mut each);
            }
            lines.finish(&mut each);
            if !text.is_empty() {
                found.push(format!("text {text}"));
            }
            assert_eq!(found.join("; "), want, "{input:?} in pieces of {size}");
        }
    }
}
