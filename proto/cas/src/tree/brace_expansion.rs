//! Brace expansion of patterns, as in bash.

/// Maximum number of strings that one pattern may expand to.
const EXPANSIONS_MAX: usize = 1_024;
/// Maximum length of a pattern that contains braces, and maximum number of opening braces in it.
const BYTES_MAX: usize = 4 << 10;
const BRACES_MAX: usize = 32;

/// Returns all expansions of `text` in arbitrary order, or `None` if a limit is exceeded.
pub fn expand(text: &str) -> Option<Vec<String>> {
    let braces = text.matches('{').count();
    if braces > BRACES_MAX || braces > 0 && text.len() > BYTES_MAX {
        return None;
    }
    let (mut open, mut done) = (vec![text.to_owned()], Vec::new());
    while let Some(text) = open.pop() {
        match expand_first(&text) {
            Some(spelled) => open.extend(spelled),
            None => done.push(text),
        }
        if open.len() + done.len() > EXPANSIONS_MAX {
            return None;
        }
    }
    Some(done)
}

/// Expands the first `{a,b}` or `{1..3}` in `text`. Returns `None` if there is nothing to expand.
fn expand_first(text: &str) -> Option<Vec<String>> {
    text.match_indices('{').filter(|(at, _)| !text[..*at].ends_with(['\\', '['])).find_map(
        |(at, _)| {
            let (parts, after) = bracketed(&text[at..], ['{', ',', '}'])?;
            let parts = match parts[..] {
                [one] => range(one)?,
                _ => parts.into_iter().map(str::to_owned).collect(),
            };
            Some(parts.iter().map(|part| [&text[..at], part, after].concat()).collect())
        },
    )
}

/// Expands a range such as `1..3`, `01..10` or `a..c`. A long range yields only one item more
/// than a pattern may expand to, which is enough for the caller to reject it.
fn range(text: &str) -> Option<Vec<String>> {
    let (from, to) = text.split_once("..")?;
    if let (Ok(one), Ok(other)) = (from.parse::<u64>(), to.parse::<u64>()) {
        let is_padded = [from, to].iter().any(|it| it.len() > 1 && it.starts_with('0'));
        let width = if is_padded { from.len().max(to.len()) } else { 0 };
        let all = (one.min(other)..=one.max(other)).take(EXPANSIONS_MAX + 1);
        return Some(all.map(|it| format!("{it:0width$}")).collect());
    }
    let letter = |text: &str| text.parse().ok().filter(char::is_ascii_alphabetic);
    let (one, other) = (letter(from)?, letter(to)?);
    Some((one.min(other)..=one.max(other)).map(String::from).collect())
}

/// Splits the bracketed group at the start of `text`. Returns the group's parts and the remaining
/// text, or `None` if the group is not closed.
pub fn bracketed(text: &str, [open, between, close]: [char; 3]) -> Option<(Vec<&str>, &str)> {
    let text = text.strip_prefix(open)?;
    let (mut parts, mut begin, mut depth) = (Vec::new(), 0, 0);
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        if c == '\\' {
            chars.next();
        } else if depth == 0 && (c == between || c == close) {
            parts.push(&text[begin..at]);
            begin = at + 1;
            if c == close {
                return Some((parts, &text[begin..]));
            }
        } else {
            depth += i32::from(c == open) - i32::from(c == close);
        }
    }
    None
}
