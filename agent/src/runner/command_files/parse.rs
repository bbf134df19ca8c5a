//! Parses the command files `GITHUB_ENV`, `GITHUB_OUTPUT`, `GITHUB_STATE` and `GITHUB_PATH`.

/// A syntax error in a command file. The error fails the step.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FileError {
    #[error("invalid format `{0}`: expected NAME=VALUE or NAME<<DELIMITER")]
    Format(String),
    #[error("invalid format `{0}`: the name must not be empty")]
    Name(String),
    #[error("invalid format `{0}`: the name and the delimiter must not be empty")]
    Heredoc(String),
    #[error("invalid value: matching delimiter `{0}` not found")]
    Delimiter(String),
}

/// Parses `NAME=VALUE` and `NAME<<DELIMITER` entries in order, so that later entries can override
/// earlier ones. On a syntax error, returns the preceding entries along with the error.
pub(crate) fn parse_entries(text: &str) -> (Vec<(String, String)>, Option<FileError>) {
    let mut entries = Vec::new();
    let error = add_entries(text, &mut entries).err();
    (entries, error)
}

fn add_entries(text: &str, entries: &mut Vec<(String, String)>) -> Result<(), FileError> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut lines = Lines { text, at: 0 };
    while let Some(line) = lines.next() {
        if line.text.is_empty() {
            continue;
        }
        let equals = line.text.find('=');
        let heredoc = line.text.find("<<");
        let entry = match (equals, heredoc) {
            // The separator that appears first determines the syntax.
            (Some(equals), heredoc) if heredoc.is_none_or(|heredoc| equals < heredoc) => {
                let (name, value) = (&line.text[..equals], &line.text[equals + 1..]);
                if name.is_empty() {
                    return Err(FileError::Name(line.text.to_owned()));
                }
                (name.to_owned(), value.to_owned())
            }
            (_, Some(heredoc)) => {
                let (name, delimiter) = (&line.text[..heredoc], &line.text[heredoc + 2..]);
                if name.is_empty() || delimiter.is_empty() {
                    return Err(FileError::Heredoc(line.text.to_owned()));
                }
                (name.to_owned(), lines.until(delimiter)?)
            }
            _ => return Err(FileError::Format(line.text.to_owned())),
        };
        entries.push(entry);
    }
    Ok(())
}

/// Prepends each line of a `GITHUB_PATH` file to `path`, so the last line ends up first. An
/// existing entry moves to the front.
pub(crate) fn prepend_path(path: &mut Vec<String>, text: &str) {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    for line in text.lines().filter(|line| !line.is_empty()) {
        path.retain(|entry| entry != line);
        path.insert(0, line.to_owned());
    }
}

struct Line<'a> {
    text: &'a str,
    /// True if the line ends with a newline.
    has_newline: bool,
}

struct Lines<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Lines<'a> {
    /// Returns the next line without its newline. A carriage return is kept.
    fn next(&mut self) -> Option<Line<'a>> {
        let rest = &self.text[self.at..];
        if rest.is_empty() {
            return None;
        }
        match rest.split_once('\n') {
            Some((line, _)) => {
                self.at += line.len() + 1;
                Some(Line { text: line, has_newline: true })
            }
            None => {
                self.at = self.text.len();
                Some(Line { text: rest, has_newline: false })
            }
        }
    }

    /// Consumes lines up to and including the `delimiter` line. Returns the lines before it,
    /// without the final newline.
    fn until(&mut self, delimiter: &str) -> Result<String, FileError> {
        let missing = || FileError::Delimiter(delimiter.to_owned());
        let start = self.at;
        let mut end = self.at;
        loop {
            let line = self.next().ok_or_else(missing)?;
            if line.text == delimiter {
                return Ok(self.text[start..end].to_owned());
            }
            if !line.has_newline {
                return Err(missing());
            }
            end = self.at - 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_and_heredocs_are_parsed() {
        check("", &[]);
        check("\n\n", &[]);
        check("a=b", &[("a", "b")]);
        check("\u{feff}a=b\n", &[("a", "b")]);
        check("a=\n", &[("a", "")]);
        check("a=b=c\n", &[("a", "b=c")]);
        check("a=b<<c\n", &[("a", "b<<c")]);
        check(" a = b \r\n", &[(" a ", " b \r")]);
        check("a<<EOF\nEOF\n", &[("a", "")]);
        check("a<<EOF\none\nEOF", &[("a", "one")]);
        check("a<<EOF\none\n\ntwo=2\nEOF\nb=1\n", &[("a", "one\n\ntwo=2"), ("b", "1")]);
        check("a<<EOF\none\r\ntwo\r\nEOF\n", &[("a", "one\r\ntwo\r")]);
        check("a<<=x\n1\n=x\n", &[("a", "1")]);
        check("a<<EOF\n\n\nEOF\n", &[("a", "\n")]);
        check("a=1\na=2\n", &[("a", "1"), ("a", "2")]);
    }

    #[test]
    fn broken_files_are_refused_with_the_line() {
        for (text, want) in [
            ("nothing\n", FileError::Format("nothing".into())),
            ("=x\n", FileError::Name("=x".into())),
            ("<<EOF\nEOF\n", FileError::Heredoc("<<EOF".into())),
            ("a<<\n\n", FileError::Heredoc("a<<".into())),
            ("a<<EOF\none\n", FileError::Delimiter("EOF".into())),
            ("a<<EOF\none", FileError::Delimiter("EOF".into())),
            ("a<<EOF\n EOF\n", FileError::Delimiter("EOF".into())),
        ] {
            let before = ("a".to_owned(), "1".to_owned());
            let found = parse_entries(&format!("a=1\n{text}"));
            assert_eq!(found, (vec![before], Some(want)), "{text:?}");
        }
    }

    #[test]
    fn the_last_path_entry_comes_first_and_entries_move() {
        let mut path = vec!["/old".to_owned()];
        prepend_path(&mut path, "/a\n\n/b\r\n");
        assert_eq!(path, ["/b", "/a", "/old"]);
        prepend_path(&mut path, "/a\n");
        assert_eq!(path, ["/a", "/b", "/old"]);
    }

    fn check(text: &str, want: &[(&str, &str)]) {
        let (entries, error) = parse_entries(text);
        assert_eq!(error, None, "{text:?}");
        let entries: Vec<_> = entries.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(entries, want, "{text:?}");
    }
}
