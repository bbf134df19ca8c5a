//! Converts a step's `shell` setting into the command line that runs its script.

/// Placeholder for the script's path in a shell command line.
const SCRIPT: &str = "{0}";

/// The interpreter for a `run` script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shell {
    /// The program and its arguments, with `{0}` as a placeholder for the script's path.
    pub(crate) template: Vec<String>,
    /// Extension of the script file, including the dot. May be empty.
    pub(crate) extension: &'static str,
}

/// An invalid `shell` setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ShellError {
    #[error(
        "invalid shell `{0}`: a custom shell must contain `{SCRIPT}` as the placeholder for the \
         script file"
    )]
    NoScript(String),
    #[error(
        "shell `{0}` is not available on Linux; use bash, sh, python, pwsh or a custom command \
         that contains `{SCRIPT}`"
    )]
    NotHere(String),
    #[error("`shell` must not be empty")]
    Empty,
}

impl Shell {
    /// The default shell: bash if it is available, otherwise sh.
    pub(crate) fn default_shell(has_bash: bool) -> Self {
        let words: &[&str] = if has_bash { &["bash", "-e", SCRIPT] } else { &["sh", "-e", SCRIPT] };
        Self::plain(words, ".sh")
    }

    /// Parses a `shell` setting.
    ///
    /// # Errors
    ///
    /// [`ShellError`] if the setting is invalid or the shell is not available on Linux.
    pub(crate) fn named(name: &str) -> Result<Self, ShellError> {
        let name = name.trim();
        match name.to_ascii_lowercase().as_str() {
            "" => Err(ShellError::Empty),
            // As on GitHub, `pipefail` is set only if bash is selected explicitly.
            "bash" => Ok(Self::plain(
                &["bash", "--noprofile", "--norc", "-e", "-o", "pipefail", SCRIPT],
                ".sh",
            )),
            "sh" => Ok(Self::plain(&["sh", "-e", SCRIPT], ".sh")),
            "python" => Ok(Self::plain(&["python", SCRIPT], ".py")),
            "pwsh" => Ok(Self::plain(&["pwsh", "-command", ". '{0}'"], ".ps1")),
            "cmd" | "powershell" => Err(ShellError::NotHere(name.to_owned())),
            _ => Self::custom(name),
        }
    }

    fn custom(line: &str) -> Result<Self, ShellError> {
        if !line.contains(SCRIPT) {
            return Err(ShellError::NoScript(line.to_owned()));
        }
        // GitHub's runner treats the line as a .NET format string, where doubled braces are
        // escapes.
        let template = words(&line.replace("{{", "{").replace("}}", "}"));
        let extension = match template.first().map(String::as_str) {
            Some("bash" | "sh") => ".sh",
            Some("python") => ".py",
            Some("pwsh") => ".ps1",
            Some(_) => "",
            None => return Err(ShellError::Empty),
        };
        Ok(Self { template, extension })
    }

    fn plain(words: &[&str], extension: &'static str) -> Self {
        let template = words.iter().map(|word| (*word).to_owned()).collect();
        Self { template, extension }
    }

    /// Returns the contents of the script file, including any wrapper that the shell needs.
    pub(crate) fn script(&self, script: &str) -> String {
        const END: &str =
            r"if ((Test-Path -LiteralPath variable:\LASTEXITCODE)) { exit $LASTEXITCODE }";
        match self.extension {
            // By default PowerShell continues after an error and exits with 0. Wrap the script even
            // for a custom command line.
            ".ps1" => format!("$ErrorActionPreference = 'stop'\n{script}\n{END}"),
            _ => script.to_owned(),
        }
    }

    /// Returns the command line that runs the script at `file`.
    pub(crate) fn argv(&self, file: &str) -> Vec<String> {
        self.template.iter().map(|word| word.replace(SCRIPT, file)).collect()
    }
}

/// Splits a command line at whitespace. Quotes group words, and `\"` is a literal quote.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match (character, quote) {
            ('\\', _) if characters.next_if_eq(&'"').is_some() => {
                word.get_or_insert_default().push('"')
            }
            (_, Some(open)) if character == open => quote = None,
            ('"' | '\'', None) => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (' ' | '\t', None) => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_settings_produce_the_expected_command_lines() {
        for (name, want) in [
            ("bash", "bash|--noprofile|--norc|-e|-o|pipefail|F"),
            ("sh", "sh|-e|F"),
            ("python", "python|F"),
            ("pwsh", "pwsh|-command|. 'F'"),
            ("perl {0}", "perl|F"),
            (r#"bash -c "echo \"a b\"; . {0}""#, r#"bash|-c|echo "a b"; . F"#),
            ("bash -x  -c \"source {0} 'a b'\"", "bash|-x|-c|source F 'a b'"),
        ] {
            assert_eq!(Shell::named(name).unwrap().argv("F").join("|"), want);
        }
        for (name, stops) in
            [("pwsh", true), ("pwsh -NoProfile -File {0}", true), ("perl {0}", false)]
        {
            let script = Shell::named(name).unwrap().script("x");
            assert_eq!(
                script.contains("'stop'\nx\nif") && script.contains("exit $LAST"),
                stops,
                "{name}"
            );
        }
        assert_eq!(Shell::default_shell(true).argv("F").join("|"), "bash|-e|F");
        assert_eq!(Shell::default_shell(false).argv("F").join("|"), "sh|-e|F");
    }

    #[test]
    fn sigpipe_trap_is_added_only_if_a_shell_reads_the_script() {
        for (name, is_told) in [
            ("bash", true),
            ("sh", true),
            ("/bin/bash -leo pipefail +x {0}", true),
            ("python", false),
            ("bash wrapper {0}", false),
            ("sh -ec {0}", false),
            ("sh -c 'perl {0}'", false),
        ] {
            let file = crate::process::script_file(&Shell::named(name).unwrap().template, "x");
            assert_eq!(file != "x", is_told, "{name}");
        }
        let file =
            crate::process::script_file(&Shell::default_shell(true).template, "#!/bin/sh\nx");
        assert_eq!(file, "#!/bin/sh\ntrap '' PIPE; trap 'exit 130' INT; x");
    }

    #[test]
    fn invalid_shells_are_rejected() {
        assert!(matches!(Shell::named("perl"), Err(ShellError::NoScript(_))));
        assert!(matches!(Shell::named("cmd"), Err(ShellError::NotHere(_))));
        assert_eq!(Shell::named(" "), Err(ShellError::Empty));
    }
}
