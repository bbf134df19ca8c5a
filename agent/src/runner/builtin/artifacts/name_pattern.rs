//! Matches artifact names against the `pattern` input, with minimatch semantics. Braces are
//! expanded first, and each result is a glob with bash's `extglob` syntax.

use fancy_regex::{RegexBuilder, escape};
use steading_cas::tree::brace_expansion::{bracketed, expand};
use steading_proto::v1::Artifact;

/// Maximum length of a pattern, in bytes.
const BYTES_MAX: usize = 4 << 10;
/// Maximum number of `(` characters in a pattern. This bounds the recursion depth.
const BRACKETS_MAX: usize = 32;
/// Maximum size in bytes of the generated regular expression. Each `!(…)` duplicates the rest of
/// the pattern.
const REGEX_BYTES_MAX: usize = 128 << 10;
/// Backtracking limit for matching one name.
const BACKTRACKS_MAX: usize = 20_000;

const TOO_COMPLEX: &str = "the pattern is too long or too complex";

/// Returns the artifacts whose names match the pattern. A leading `!` always negates the whole
/// pattern, so a `(` directly after it is literal.
pub(super) fn matching(text: &str, all: Vec<Artifact>) -> Result<Vec<Artifact>, String> {
    let unusable = |why: &dyn std::fmt::Display| format!("invalid pattern `{text}`: {why}");
    let rest = text.trim_start_matches('!');
    let all_but = (text.len() - rest.len()) % 2 == 1;
    let [plain, hidden] = regexes(rest).map_err(|why| unusable(&why))?.map(|any| {
        let mut builder = RegexBuilder::new(&format!("^(?:{})$", any.join("|")));
        builder.backtrack_limit(BACKTRACKS_MAX).build().map_err(|error| unusable(&error))
    });
    let (plain, hidden) = (plain?, hidden?);
    let mut matches = Vec::new();
    for artifact in all {
        let regex = if artifact.name.starts_with('.') { &hidden } else { &plain };
        if regex.is_match(&artifact.name).map_err(|error| unusable(&error))? != all_but {
            matches.push(artifact);
        }
    }
    Ok(matches)
}

/// Translates a pattern to regular expressions. Returns all alternatives, and the subset that may
/// match names starting with a dot.
fn regexes(text: &str) -> Result<[Vec<String>; 2], &'static str> {
    if text.len() > BYTES_MAX || text.matches('(').count() > BRACKETS_MAX {
        return Err(TOO_COMPLEX);
    }
    let (mut done, mut hidden, mut bytes) = (Vec::new(), Vec::new(), 0);
    for text in expand(text).ok_or(TOO_COMPLEX)? {
        // Artifact names contain no directories.
        let glob = text.trim_start_matches("**/");
        let regex = regex_of(glob)?;
        bytes += regex.len();
        if bytes > REGEX_BYTES_MAX {
            return Err(TOO_COMPLEX);
        }
        if glob.starts_with('.') || glob.contains("(.") || glob.contains("|.") {
            hidden.push(regex.clone());
        }
        done.push(regex);
    }
    Ok([done, hidden])
}

fn regex_of(glob: &str) -> Result<String, &'static str> {
    let (mut regex, mut chars) = (String::new(), glob.chars());
    while let Some(c) = chars.next() {
        let rest = chars.as_str();
        if "@?*+!".contains(c)
            && let Some((parts, after)) = bracketed(rest, ['(', '|', ')'])
        {
            if parts.iter().any(|part| part.contains("!(")) {
                return Err("`!(…)` inside another group is not supported");
            }
            let any = parts.into_iter().map(regex_of).collect::<Result<Vec<_>, _>>()?.join("|");
            let after = regex_of(after)?;
            regex += &match c {
                '@' => format!("(?:{any}){after}"),
                '!' => format!("(?!(?:{any}){after}$).*{after}"),
                times => format!("(?:{any}){times}{after}"),
            };
            break;
        }
        match c {
            '*' => regex += ".*",
            '?' => regex += ".",
            '[' => {
                let (set, after) = set_of(rest).unwrap_or((r"\[".to_owned(), rest));
                regex += &set;
                chars = after.chars();
            }
            '\\' => regex += &escape(&chars.next().unwrap_or(c).to_string()),
            c => regex += &escape(&c.to_string()),
        }
    }
    if regex.len() > REGEX_BYTES_MAX { Err(TOO_COMPLEX) } else { Ok(regex) }
}

/// Translates a character class. `text` starts after the `[`. Returns the class and the remaining
/// text, or `None` if the class is not closed.
fn set_of(text: &str) -> Option<(String, &str)> {
    let (not, text) = text.strip_prefix(['!', '^']).map_or(("", text), |text| ("^", text));
    // POSIX classes such as `[:digit:]` have the same syntax in globs and regular expressions.
    let ends = |(at, _): &(usize, _)| *at > 0 && !text[..*at].ends_with([':', '\\']);
    let (end, _) = text.match_indices(']').find(ends)?;
    let set = text[..end].replace('[', r"\[").replace(r"\[:", "[:");
    Some((format!("[{not}{set}]"), &text[end + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn artifacts_are_chosen_as_minimatch_does() {
        let names = ["wheel-linux", "sdist-1", "docs", "a,b", ".log"];
        let all = Vec::from(names.map(|it| Artifact { name: it.to_owned(), ..<_>::default() }));
        for (pattern, chosen) in [
            ("@(wheel|sdist)-*", "wheel-linux sdist-1"),
            ("{wheel,sdist}-*", "wheel-linux sdist-1"),
            ("@(d@(oc|ic)s|none)", "docs"),
            ("*", "wheel-linux sdist-1 docs a,b"),
            (".*", ".log"),
            ("!@(wheel|sdist)-*", "docs a,b .log"),
            ("!docs", "wheel-linux sdist-1 a,b .log"),
            ("!!docs", "docs"),
            // As in minimatch 10.1.1, a leading `!(` is not an extglob, so this pattern excludes
            // nothing.
            ("!(docs|wheel-*)", "wheel-linux sdist-1 docs a,b .log"),
            ("wheel|sdist", ""),
            ("docs{,-old}", "docs"),
            ("{docs}", ""),
            ("{x,{r..t}dist-{1..12}}", "sdist-1"),
            ("sdist-{01..12}", ""),
            ("*-!(linux)", "sdist-1"),
            ("*-+([[:digit:]])", "sdist-1"),
            ("[!a-r]*?(x)", "wheel-linux sdist-1"),
            ("**/@(a,b|docs)", "docs a,b"),
            ("@(docs|[", ""),
        ] {
            let found = matching(pattern, all.clone()).unwrap().into_iter().map(|it| it.name);
            assert_eq!(Vec::from_iter(found).join(" "), chosen, "{pattern}");
        }
        for refused in ["@(x!(docs))", "{1..2000}", &"{a,b}".repeat(11), &"x!(a)".repeat(15)] {
            assert!(matching(refused, Vec::new()).unwrap_err().contains(refused), "{refused}");
        }
    }
}
