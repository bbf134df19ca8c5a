//! Fills a notification's `--body` template so that text from users stays text.
//!
//! The farm cannot tell which service is behind a URL, and each service has its own escapes: Slack
//! needs `&lt;`, which Discord displays literally. Markup characters are therefore replaced by their
//! fullwidth Unicode forms, which look alike and have no meaning in Slack's syntax, Markdown or
//! HTML. Ordinary names contain no such character and arrive unchanged.

use serde_json::Value;

/// The distance from an ASCII character to its fullwidth form.
const FULLWIDTH_OFFSET: u32 = 0xFEE0;

/// Replaces `{{NAME}}` and `{{NAME | raw}}` in the strings of `body` by the fields of `data`.
/// Inserted values are not searched for placeholders.
pub(crate) fn fill_template(body: &Value, data: &Value) -> Value {
    match body {
        Value::Array(items) => items.iter().map(|it| fill_template(it, data)).collect(),
        Value::Object(members) => {
            members.iter().map(|(name, it)| (name.clone(), fill_template(it, data))).collect()
        }
        Value::String(text) => {
            let mut parts = text.split("{{");
            let first = parts.next().unwrap_or_default().to_owned();
            let fill = |part: &str| {
                let (placeholder, rest) = part.split_once("}}")?;
                Some(value_of(placeholder, data)? + rest)
            };
            let fill = |part| fill(part).unwrap_or_else(|| format!("{{{{{part}"));
            parts.fold(first, |all, part| all + &fill(part)).into()
        }
        other => other.clone(),
    }
}

fn value_of(placeholder: &str, data: &Value) -> Option<String> {
    if let Some((name, filter)) = placeholder.split_once('|') {
        return data[name.trim()].as_str().filter(|_| filter.trim() == "raw").map(str::to_owned);
    }
    let value = data[placeholder.trim()].as_str()?;
    // The farm's own link is the value of `url` and the end of `text`, and must keep working.
    let url = data["url"].as_str().unwrap_or_default();
    Some(value.strip_suffix(url).map_or_else(|| plain(value), |before| plain(before) + url))
}

/// Returns `text` as one line without mentions, link syntax or formatting.
fn plain(text: &str) -> String {
    let convert = |(at, c): (usize, char)| {
        let (before, after) = (&text[..at], &text[at + c.len_utf8()..]);
        let follows_word = before.ends_with(char::is_alphanumeric);
        let is_markup = match c {
            '<' | '>' | '[' | ']' | '*' | '~' | '|' | '`' | '\\' => true,
            '_' => !follows_word || !after.starts_with(char::is_alphanumeric),
            // Leave the `@` of an email address, except before `everyone` and `here`, which Discord
            // treats as mentions even inside a word.
            '@' => !follows_word || after.starts_with("everyone") || after.starts_with("here"),
            // A character reference such as `&#64;` could spell any markup character.
            '&' => {
                after.trim_start_matches(|c: char| c == '#' || c.is_alphanumeric()).starts_with(';')
            }
            // A leading `#` starts a Markdown heading.
            '#' => before.chars().rev().all(char::is_whitespace),
            _ => false,
        };
        match char::from_u32(u32::from(c) + FULLWIDTH_OFFSET) {
            Some(fullwidth) if is_markup => fullwidth,
            _ if c.is_control() => ' ',
            _ => c,
        }
    };
    text.char_indices().map(convert).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn markup_of_every_documented_service_becomes_text() {
        for (text, want) in [
            (
                "<!channel> <https://a.example|b> <users/all>",
                "＜!channel＞ ＜https://a.example｜b＞ ＜users/all＞",
            ),
            ("@all fix-@channel a@everyone <@&1>", "＠all fix-＠channel a＠everyone ＜＠&1＞"),
            ("[a](b) *c* _d_ ~e~ `f`", "［a］(b) ＊c＊ ＿d＿ ～e～ ｀f｀"),
            ("# a\n&#64;all &lt;", "＃ a ＆#64;all ＆lt;"),
        ] {
            assert_eq!(plain(text), want);
        }
    }

    #[test]
    fn ordinary_names_and_the_link_are_unchanged() {
        let name = "R&D: fix #12 in refs/tags/my_pkg@1.2 (ada@example.com)";
        assert_eq!(plain(name), name);
        let data = json!({"url": "http://[::1]/_a", "text": "* http://[::1]/_a"});
        assert_eq!(
            fill_template(&json!(["{{url}}", "{{text}}", "{{text | raw}}", "{{text|b}}"]), &data),
            json!(["http://[::1]/_a", "＊ http://[::1]/_a", "* http://[::1]/_a", "{{text|b}}"])
        );
    }
}
