//! A job's summary is one text. GitHub renders that of each step alone, so none may run into the next.

/// What a step wrote, with an end to its last line, and to a fence of code that it left open
/// ([CommonMark 4.5](https://spec.commonmark.org/0.31.2/#fenced-code-blocks)).
pub(super) fn closed(mut text: String) -> String {
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    let mut open: Option<&str> = None;
    for line in text.lines() {
        let begun = line.trim_start_matches(' ');
        let rest = begun.trim_start_matches(if begun.starts_with('~') { '~' } else { '`' });
        let fence = &begun[..begun.len() - rest.len()];
        if fence.len() < 3 || line.len() - begun.len() > 3 {
            continue;
        }
        open = match open {
            // With its blanks: it may stand in a list.
            None if fence.starts_with('~') || !rest.contains('`') => {
                Some(&line[..line.len() - rest.len()])
            }
            Some(open) if fence.starts_with(open.trim_start()) && rest.trim().is_empty() => None,
            open => open,
        };
    }
    let end = open.map(|fence| format!("{fence}\n")).unwrap_or_default();
    text + &end
}

/// Adds one that is [`closed`], behind an empty line: else a sentence would be a row of the table before it.
pub(super) fn add(all: &mut String, next: &str) {
    if !all.is_empty() && !next.is_empty() {
        all.push('\n');
    }
    all.push_str(next);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fence_that_is_open_is_closed() {
        for (text, more) in [
            ("", ""),
            ("a", "\n"),
            ("```sh\na", "\n```\n"),
            ("```\r\na\r\n```\r\n", ""),
            ("````\n```\n~~~~\n```` a\n", "````\n"),
            ("~~~\n~~~~\n", ""),
            ("- a\n  ```\n  b\n", "  ```\n"),
            ("```a``` is code\n    ```\n", ""),
        ] {
            assert_eq!(closed(text.to_owned()), format!("{text}{more}"));
        }
    }
}
