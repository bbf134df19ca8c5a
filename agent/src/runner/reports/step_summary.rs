//! Concatenates step summaries into one Markdown document per job.
//!
//! GitHub renders each step's summary separately, so the markup of one summary must not affect the
//! next.

use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag};

/// Terminates a step's summary: ends its last line, and closes any open code fence.
pub(crate) fn terminated(mut text: String) -> String {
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

/// Appends a [`terminated`] summary after a blank line. Without the blank line, its first sentence
/// could become a row of a preceding table.
pub(crate) fn add(all: &mut String, next: &str) {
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
            // A fence inside a list item ends with the list.
            ("- a\n  ```\n  b\n", ""),
            ("- ```\n  b\n  ```\n", ""),
            ("```a``` is code\n    ```\n", ""),
        ] {
            assert_eq!(terminated(text.to_owned()), format!("{text}{more}"));
        }
    }
}
