//! A job's summary is one text. GitHub renders that of each step alone, so none may run into the next.

use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag};

/// What a step wrote, with an end to its last line, and to a fence of code that it left open.
pub(super) fn closed(mut text: String) -> String {
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    if !["```", "~~~"].iter().any(|fence| text.contains(fence)) {
        return text;
    }
    let followed = format!("{text}\nnext");
    let open = Parser::new(&followed).into_offset_iter().find(|(event, range)| {
        matches!(event, Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(_))))
            && range.end == followed.len()
    });
    if let Some((_, range)) = open {
        let block = followed[range].trim_start();
        text.extend(block.chars().take_while(|mark| block.starts_with(*mark)).chain(['\n']));
    }
    text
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
            ("  ```\nb\n", "```\n"),
            // It ends with the list.
            ("- a\n  ```\n  b\n", ""),
            ("- ```\n  b\n  ```\n", ""),
            ("```a``` is code\n    ```\n", ""),
        ] {
            assert_eq!(closed(text.to_owned()), format!("{text}{more}"));
        }
    }
}
