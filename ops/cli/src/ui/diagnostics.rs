//! Formats workflow errors and warnings, either like a compiler's diagnostics or as JSON.

use std::fmt::Write as _;

use serde_json::{Value, json};
use steading_workflow::{CalledWorkflows, Diagnostic, Parsed};

use crate::ui::text::clean;
use crate::workflow_files::WorkflowFile;

/// Maximum number of characters shown from a source line, so that the line fits a terminal.
const LINE_CHARS_MAX: usize = 160;

/// Formats a diagnostic for the terminal. Includes the source line if `text` contains that line.
///
/// ```text
/// error: main.yml:3:5: unknown key `step`
///   3 |     step:
///     |     ^
///   hint: did you mean `steps`?
/// ```
pub fn render(diagnostic: &Diagnostic, text: &[u8]) -> String {
    let level = level(diagnostic);
    let Diagnostic { file, line, column, message, hint, .. } = diagnostic;
    // A diagnostic for the whole file has line 0. Point to the start of the file in that case.
    let (line, column) = (&(*line).max(1), &(*column).max(1));
    let mut out = format!("{level}: {}:{line}:{column}: {}\n", clean(file), clean(message));
    if let Some(source) = line_of(text, *line) {
        let number = line.to_string();
        let margin = " ".repeat(number.len());
        let (shown, caret) = window(&source, *column);
        let _ = writeln!(out, "  {number} | {shown}");
        let _ = writeln!(out, "  {margin} | {}^", " ".repeat(caret));
    }
    if let Some(hint) = hint {
        let _ = writeln!(out, "  hint: {}", clean(hint));
    }
    out
}

/// Returns `error` or `warning`.
pub fn level(one: &Diagnostic) -> &'static str {
    if one.warning { "warning" } else { "error" }
}

/// Formats a diagnostic for `--json` output.
pub fn as_json(one: &Diagnostic) -> Value {
    let Diagnostic { file, line, column, message, hint, .. } = one;
    json!({
        "file": file, "line": line, "column": column,
        "level": level(one), "message": message, "hint": hint,
    })
}

/// The diagnostics for one file, together with all source texts that they can refer to.
#[derive(Clone, Copy, Debug)]
pub struct CheckedFile<'a> {
    /// `Ok` with the warnings if the file is valid, and otherwise `Err` with all diagnostics.
    pub check_result: Result<&'a [Diagnostic], &'a [Diagnostic]>,
    pub found: &'a WorkflowFile,
    pub text: &'a [u8],
    pub overlay: Option<&'a [u8]>,
    pub called: &'a CalledWorkflows,
}

/// Converts a parse result into the form of [`CheckedFile::check_result`].
pub fn check_result(
    parsed: &Result<Parsed, Vec<Diagnostic>>,
) -> Result<&[Diagnostic], &[Diagnostic]> {
    parsed.as_ref().map(|parsed| &parsed.warnings[..]).map_err(Vec::as_slice)
}

impl<'a> CheckedFile<'a> {
    /// Returns each diagnostic with the text of the file that it refers to, and whether the checked
    /// file is valid.
    pub fn with_sources(self) -> (Vec<(Diagnostic, &'a [u8])>, bool) {
        let with_text = |mut one: Diagnostic| {
            if one.file == self.found.name {
                one.file.clone_from(&self.found.display_path);
                return (one, self.text);
            }
            let text = self.called.get(&one.file).map(String::as_bytes);
            (one, text.or(self.overlay).unwrap_or_default())
        };
        let (Ok(all) | Err(all)) = self.check_result;
        (all.iter().cloned().map(with_text).collect(), self.check_result.is_ok())
    }

    /// Formats all errors and up to `warnings_max` warnings. Also returns whether the file is
    /// valid.
    pub fn render_all(self, warnings_max: usize) -> (String, bool) {
        let (diagnostics, good) = self.with_sources();
        let (mut out, mut warnings) = (String::new(), 0);
        for (one, text) in &diagnostics {
            warnings += usize::from(one.warning);
            if !one.warning || warnings <= warnings_max {
                out.push_str(&render(one, text));
            }
        }
        let errors = diagnostics.len() - warnings;
        if errors > 1 {
            let _ = writeln!(out, "{errors} errors");
        }
        if let Some(more) = warnings.checked_sub(warnings_max).filter(|more| *more > 0) {
            let _ = writeln!(
                out,
                "warning: {more} more not shown; run `stead lint {}` to see all warnings",
                self.found.display_path
            );
        }
        (out, good)
    }
}

fn line_of(text: &[u8], line: u32) -> Option<String> {
    let index = usize::try_from(line.checked_sub(1)?).ok()?;
    let source = text.split(|byte| *byte == b'\n').nth(index)?;
    Some(String::from_utf8_lossy(source).trim_end().to_owned())
}

/// Returns the part of the line around `column`, and the caret's offset within that part.
fn window(source: &str, column: u32) -> (String, usize) {
    let at = usize::try_from(column).unwrap_or(usize::MAX).saturating_sub(1);
    // Columns count characters, so each tab is displayed as one space.
    let chars: Vec<char> =
        source.chars().map(|c| if c == '\t' || c.is_control() { ' ' } else { c }).collect();
    let at = at.min(chars.len());
    let from = if at < LINE_CHARS_MAX { 0 } else { at - LINE_CHARS_MAX / 2 };
    let to = chars.len().min(from + LINE_CHARS_MAX);
    let before = if from > 0 { "…" } else { "" };
    let after = if to < chars.len() { "…" } else { "" };
    let shown: String = chars[from..to].iter().collect();
    (format!("{before}{shown}{after}"), at - from + before.chars().count())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &[u8] = b"on: push\njobs:\n  a:\n\tstep: []\n  b: {}\xff\n";

    #[test]
    fn an_error_shows_its_line_a_caret_and_the_hint() {
        check(
            (4, 2, Some("did you mean `steps`?"), false),
            "error: main.yml:4:2: unknown key\n  4 |  step: []\n    |  ^\n  \
             hint: did you mean `steps`?\n",
        );
    }

    #[test]
    fn position_outside_the_file_is_still_reported() {
        check((99, 1, None, true), "warning: main.yml:99:1: unknown key\n");
        check((0, 0, None, false), "error: main.yml:1:1: unknown key\n  1 | on: push\n    | ^\n");
        check(
            (1, 500, None, false),
            "error: main.yml:1:500: unknown key\n  1 | on: push\n    |         ^\n",
        );
    }

    #[test]
    fn invalid_utf8_is_shown_as_replacement_character() {
        check(
            (5, 8, None, false),
            "error: main.yml:5:8: unknown key\n  5 |   b: {}\u{fffd}\n    |        ^\n",
        );
    }

    #[test]
    fn a_long_line_is_cut_around_the_caret() {
        let line = "x".repeat(1_000);
        let (shown, caret) = window(&line, 500);
        assert_eq!(shown.chars().count(), LINE_CHARS_MAX + 2);
        assert_eq!(caret, LINE_CHARS_MAX / 2 + 1);
    }

    fn check((line, column, hint, warning): (u32, u32, Option<&str>, bool), want: &str) {
        let diagnostic = Diagnostic {
            file: "main.yml".to_owned(),
            line,
            column,
            message: "unknown key".to_owned(),
            hint: hint.map(str::to_owned),
            warning,
        };
        assert_eq!(render(&diagnostic, SOURCE), want);
    }
}
