//! The `pattern` of artifacts' names.

use steading_cas::tree::Patterns;

/// Which artifacts are meant, by name.
#[derive(Debug)]
pub(super) struct Pattern {
    patterns: Patterns,
    /// All but those.
    all_but: bool,
    /// Those that begin with a dot, too.
    dots: bool,
}

impl Pattern {
    pub(super) fn matches(&self, name: &str) -> bool {
        let is_seen = self.dots || !name.starts_with('.');
        (is_seen && self.patterns.matches(name)) != self.all_but
    }
}

/// Reads a pattern as minimatch has them, with `@(a|b)` for one of these. There, `!` at the
/// beginning is always that of `all but`, also before a bracket, which then is one.
pub(super) fn pattern_of(text: &str) -> Result<Pattern, String> {
    let rest = text.trim_start_matches('!');
    let all_but = (text.len() - rest.len()) % 2 == 1;
    let (mut glob, mut open) = (String::with_capacity(rest.len()), 0);
    let mut chars = rest.chars().peekable();
    while let Some(c) = chars.next() {
        match (c, chars.peek().copied()) {
            ('\\', Some(_)) => glob.extend([c].into_iter().chain(chars.next())),
            ('@', Some('(')) => {
                chars.next();
                open += 1;
                glob.push('{');
            }
            ('!' | '?' | '*' | '+', Some('(')) => {
                return Err(format!(
                    "the pattern `{text}` has `{c}(…)`, which is not supported: `@(a|b)`, `*`, `?`, \
                     `[ab]` and `{{a,b}}` are"
                ));
            }
            ('|', _) if open > 0 => glob.push(','),
            (')', _) if open > 0 => {
                open -= 1;
                glob.push('}');
            }
            _ => glob.push(c),
        }
    }
    if open > 0 {
        return Err(format!("the pattern `{text}` has an `@(` that nothing closes"));
    }
    let patterns = Patterns::parse(&[&*glob]).map_err(|error| error.to_string())?;
    let dots = rest.starts_with('.') || ["{.", ",.", "(.", "|."].iter().any(|it| rest.contains(it));
    Ok(Pattern { patterns, all_but, dots })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn artifacts_are_chosen_as_minimatch_does() {
        let names = ["wheel-linux", "sdist-1", "docs", "a,b", ".log"];
        for (pattern, chosen) in [
            ("@(wheel|sdist)-*", "wheel-linux sdist-1"),
            ("{wheel,sdist}-*", "wheel-linux sdist-1"),
            ("@(d@(oc|ic)s|none)", "docs"),
            ("*", "wheel-linux sdist-1 docs a,b"),
            (".*", ".log"),
            ("!@(wheel|sdist)-*", "docs a,b .log"),
            ("!docs", "wheel-linux sdist-1 a,b .log"),
            ("!!docs", "docs"),
            // Seen with minimatch 10.1.1: a trap for who means all others.
            ("!(docs|wheel-*)", "wheel-linux sdist-1 docs a,b .log"),
            ("wheel|sdist", ""),
        ] {
            let pattern = pattern_of(pattern).unwrap();
            let found: Vec<_> = names.into_iter().filter(|name| pattern.matches(name)).collect();
            assert_eq!(found.join(" "), chosen);
        }
        for refused in ["x!(docs)", "+(a|b)", "wheel-?(x)", "@(a|b"] {
            assert!(pattern_of(refused).unwrap_err().contains(refused), "{refused}");
        }
    }
}
