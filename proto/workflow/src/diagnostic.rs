//! Errors and warnings about a workflow file, as shown to the user.

use std::fmt;

/// An error or warning at one position in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    pub file: String,
    /// 1-based line number, or 0 if the diagnostic applies to the whole file.
    pub line: u32,
    /// 1-based column in characters, or 0 if the diagnostic applies to the whole file.
    pub column: u32,
    pub message: String,
    /// A suggested fix.
    pub hint: Option<String>,
    /// True for a warning, which does not cause the workflow to be rejected.
    pub warning: bool,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file)?;
        if self.line > 0 {
            write!(f, ":{}:{}", self.line, self.column)?;
        }
        f.write_str(if self.warning { ": warning: " } else { ": " })?;
        f.write_str(&self.message)?;
        match &self.hint {
            Some(hint) => write!(f, " ({hint})"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_includes_position_message_and_hint() {
        let diagnostic = Diagnostic {
            file: "ci.yml".into(),
            line: 2,
            column: 3,
            message: "unknown key `step`".into(),
            hint: Some("did you mean `steps`?".into()),
            warning: false,
        };
        assert_eq!(
            diagnostic.to_string(),
            "ci.yml:2:3: unknown key `step` (did you mean `steps`?)"
        );
    }
}
