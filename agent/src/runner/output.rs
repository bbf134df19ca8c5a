//! The way of a step's output: commands are taken out, secrets masked, the rest
//! logged. A cached step's kept output goes the very same way.

use std::path::PathBuf;

use steading_model::limits::head;
use steading_pipeline::job::{Annotation, add_annotation};

use super::commands::{Command, Commands, Lines, Piece, is_command_name};
use super::matchers::{Matcher, Problems};
use super::merge::MergedLog;
use crate::logs::JobLogs;
use crate::mask::Secrets;
use crate::process::{OutputSink, Stream};

/// Most annotations of one step; what GitHub shows of one is fewer.
const ANNOTATIONS_MAX: usize = 100;

/// Longest message of an annotation, bytes.
const ANNOTATION_BYTES_MAX: usize = 16 << 10;

/// Most bytes of `::set-output` and `::save-state` of one step: as much as a file of outputs may have.
pub(super) const OUTPUTS_BYTES_MAX: usize = 16 << 20;

/// A stop token longer than this is masked, bytes: it must not be guessed from the log.
const STOP_TOKEN_MASKED_ABOVE: usize = 6;

/// What a step said through its output, besides text.
#[derive(Clone, Debug, Default)]
pub(super) struct Said {
    pub(super) annotations: Vec<Annotation>,
    /// `::set-output` of old.
    pub(super) outputs: Vec<(String, String)>,
    /// `::save-state` of old.
    pub(super) state: Vec<(String, String)>,
    /// `::set-env` and `::add-path` of old.
    pub(super) env: Vec<(String, String)>,
    pub(super) path: Vec<String>,
    /// Why the step fails although its processes did not.
    pub(super) errors: Vec<String>,
}

/// What an attempt's output changed that may not count.
#[derive(Debug)]
pub(super) struct Heard {
    said: Said,
    output_bytes: usize,
    commands: Commands,
    echo: bool,
    matchers: Vec<Matcher>,
}

/// Takes the output of one step.
#[derive(Debug)]
pub(super) struct StepOutput {
    /// Of each stream: a command has to begin a line of its own stream.
    lines: [Lines; 2],
    commands: Commands,
    log: MergedLog,
    secrets: Secrets,
    said: Said,
    step: u32,
    /// `ACTIONS_STEP_DEBUG`.
    debug: bool,
    /// `::echo::on`.
    echo: bool,
    /// `ACTIONS_ALLOW_UNSECURE_COMMANDS`, and whether that was told.
    unsecure: bool,
    unsecure_told: bool,
    /// In `said.outputs` and `said.state`.
    output_bytes: usize,
    /// That an empty text is not masked: many may be.
    warned: bool,
    problems: Problems,
}

impl StepOutput {
    pub(super) fn new(logs: JobLogs, stream: u32, secrets: Secrets, debug: bool) -> Self {
        Self {
            lines: Default::default(),
            commands: Commands::default(),
            log: MergedLog::new(logs, stream, secrets.clone()),
            secrets,
            said: Said::default(),
            step: stream,
            debug,
            echo: false,
            unsecure: false,
            unsecure_told: false,
            output_bytes: 0,
            warned: false,
            problems: Problems::default(),
        }
    }

    /// Until this is said anew, the files of the workspace are in this folder, if that is there.
    pub(super) fn works_in(&mut self, folder: Option<PathBuf>) {
        self.problems.works_in(folder);
    }

    /// The same, that finds problems in the text.
    #[must_use]
    pub(super) fn finding(self, problems: Problems) -> Self {
        Self { problems, ..self }
    }

    /// From now on output may set variables and PATH, as long ago.
    pub(super) fn allow_unsecure(&mut self, allowed: bool) {
        self.unsecure = allowed;
    }

    /// Writes a line of the runner's own.
    pub(super) fn line(&mut self, text: &str) {
        self.log.own_line(text);
    }

    /// Writes an error of the runner's own, which is an annotation too.
    pub(super) fn error(&mut self, text: &str) {
        self.tell("error", text);
    }

    /// Likewise, where nothing fails by it.
    pub(super) fn warning(&mut self, text: &str) {
        self.tell("warning", text);
    }

    fn tell(&mut self, level: &str, text: &str) {
        self.line(&format!("##[{level}]{text}"));
        let (level, message) = (level.to_owned(), text.to_owned());
        self.annotate(Annotation { level, message, step: self.step, ..Annotation::default() });
    }

    /// What was heard so far, for [`Self::take_back`].
    pub(super) fn heard(&self) -> Heard {
        let Self { said, output_bytes, commands, echo, .. } = self;
        let (said, commands) = (said.clone(), commands.clone());
        let matchers = self.problems.heard();
        Heard { said, output_bytes: *output_bytes, commands, echo: *echo, matchers }
    }

    /// Forgets what was heard since then. What was masked stays so.
    pub(super) fn take_back(&mut self, heard: Heard) {
        self.end_lines();
        let matchers;
        Heard {
            said: self.said,
            output_bytes: self.output_bytes,
            commands: self.commands,
            echo: self.echo,
            matchers,
        } = heard;
        self.problems.take_back(matchers);
    }

    /// Lets go what waits for the end of its line.
    fn end_lines(&mut self) {
        for stream in [Stream::Out, Stream::Err] {
            let mut lines = std::mem::take(&mut self.lines[stream as usize]);
            lines.finish(|piece| self.take(stream, piece));
            for problem in self.problems.end(stream, &self.secrets) {
                self.annotate(Annotation { step: self.step, ..problem });
            }
        }
    }

    /// Lets go what waits for more; returns what was said.
    pub(super) fn finish(mut self) -> Said {
        self.end_lines();
        self.log.finish();
        // Now, because the step may have masked something after it had named it.
        for annotation in &mut self.said.annotations {
            mask_annotation(annotation, &self.secrets);
        }
        self.said
    }

    /// Whether the piece was a command, of which the log shows nothing.
    fn take(&mut self, stream: Stream, piece: Piece<'_>) -> bool {
        let (text, line) = match piece {
            Piece::Text(text) => (text, None),
            Piece::Line(line) => (line, self.commands.read(line)),
            // Text, unless it would show what is to be masked.
            Piece::Overlong(line) => {
                (line, self.commands.read(line).filter(|command| command.name == "add-mask"))
            }
        };
        let Some(command) = line else {
            self.log.text(stream, text);
            for problem in self.problems.text(stream, text, &self.secrets) {
                self.annotate(Annotation { step: self.step, ..problem });
            }
            return false;
        };
        let command = match command.name.as_str() {
            "error" | "warning" | "notice" | "debug" | "group" => self.mask_command(command, text),
            _ => command,
        };
        self.log.begin_line(stream);
        if self.echo && command.name != "add-mask" {
            self.log.text(stream, text);
        }
        self.obey(stream, command, text);
        true
    }

    /// Masks a command that is shown before its escapes are undone: who did not mean to escape
    /// anything may have written a secret in a way that is known, `%25` for `%` in a URL say.
    fn mask_command(&self, command: Command, line: &str) -> Command {
        if !self.secrets.occur_in(line) {
            return command;
        }
        let (name, data) = (command.name, "***".to_owned());
        let masked = Command::parse(&self.secrets.mask(line)).filter(|masked| masked.name == name);
        masked.unwrap_or(Command { name, data, properties: Vec::new() })
    }

    fn obey(&mut self, stream: Stream, command: Command, line: &str) {
        match command.name.as_str() {
            "error" | "warning" | "notice" => {
                self.line_of(stream, &command.name, &command.data);
                let annotation = self.annotation(&command);
                self.annotate(annotation);
            }
            "debug" if self.debug => self.line_of(stream, "debug", &command.data),
            "debug" | "internal-set-repo-path" => {}
            "remove-matcher"
                if command.data.trim().is_empty() || command.property("owner").is_some() =>
            {
                self.problems.remove(command.property("owner").unwrap_or_default());
            }
            name @ ("add-matcher" | "remove-matcher") => {
                if let Err(error) = self.problems.read_file(&command.data, name == "add-matcher") {
                    self.warning(&format!("{name} {}: {error}", command.data.trim()));
                }
            }
            "group" | "endgroup" => self.line_of(stream, &command.name, &command.data),
            // An unset secret, say: a fork has none.
            "add-mask" if command.data.trim().is_empty() => {
                if !std::mem::replace(&mut self.warned, true) {
                    self.warning("add-mask: cannot mask an empty string");
                }
            }
            "add-mask" => self.mask(&command.data),
            "echo" => match command.data.trim().to_ascii_lowercase().as_str() {
                "on" => self.echo = true,
                "off" => self.echo = false,
                other => self.fail(format!("echo: expected `on` or `off`, found `{other}`")),
            },
            "stop-commands" => {
                self.log.text(stream, line);
                self.stop_commands(&command.data);
            }
            "set-output" | "save-state" => match command.property("name").map(str::to_owned) {
                Some(name) => self.set_value(&command.name, name, command.data),
                None => self.fail(format!("{}: required field `name` is missing", command.name)),
            },
            "set-env" | "add-path" if self.unsecure => self.set_unsecurely(command),
            "set-env" | "add-path" => self.fail(format!(
                "the `{}` command is disabled because untrusted output could inject it; write to \
                 GITHUB_ENV or GITHUB_PATH instead",
                command.name
            )),
            _ => self.log.text(stream, line),
        }
    }

    fn mask(&mut self, value: &str) {
        if let Err(error) = self.secrets.add(value) {
            self.fail(format!("add-mask: {error}"));
        }
    }

    fn set_unsecurely(&mut self, command: Command) {
        if !std::mem::replace(&mut self.unsecure_told, true) {
            self.warning(&format!(
                "the `{}` command is enabled by ACTIONS_ALLOW_UNSECURE_COMMANDS, but untrusted \
                 output could inject it; write to GITHUB_ENV or GITHUB_PATH instead",
                command.name
            ));
        }
        let name = command.property("name").map(str::to_owned);
        match (command.name.as_str(), name) {
            ("add-path", _) if command.data.trim().is_empty() => {
                self.fail("add-path: the path is missing".to_owned());
            }
            ("set-env", None) => self.fail("set-env: required field `name` is missing".to_owned()),
            (_, name) => self.set_value(&command.name, name.unwrap_or_default(), command.data),
        }
    }

    fn set_value(&mut self, command: &str, name: String, value: String) {
        self.output_bytes += name.len() + value.len();
        if self.output_bytes > OUTPUTS_BYTES_MAX {
            self.fail(format!(
                "{command}: the values set by this step exceed the total limit of \
                 {OUTPUTS_BYTES_MAX} bytes"
            ));
            return;
        }
        match command {
            "save-state" => self.said.state.push((name, value)),
            "set-env" => self.said.env.push((name, value)),
            "add-path" => self.said.path.push(value),
            _ => self.said.outputs.push((name, value)),
        }
    }

    fn stop_commands(&mut self, token: &str) {
        let token = token.trim();
        if token.is_empty() || is_command_name(token) || token == "pause-logging" {
            self.fail(format!(
                "stop-commands: invalid token `{token}`: the token cannot be empty, \
                 `pause-logging` or the name of a workflow command"
            ));
            return;
        }
        if token.len() > STOP_TOKEN_MASKED_ABOVE
            && let Err(error) = self.secrets.add_shown(token)
        {
            self.fail(format!("stop-commands: {error}"));
        }
        self.commands.stop(token.to_owned());
    }

    fn line_of(&mut self, stream: Stream, name: &str, data: &str) {
        self.log.text(stream, &format!("##[{name}]{data}\n"));
    }

    fn fail(&mut self, error: String) {
        // One is enough to fail the step, and a step may go on making the same mistake.
        if self.said.errors.is_empty() {
            self.error(&error);
            self.said.errors.push(error);
        }
    }

    /// One that a built-in action found.
    pub(super) fn annotate_own(&mut self, annotation: Annotation) {
        self.annotate(Annotation { step: self.step, ..annotation });
    }

    fn annotate(&mut self, annotation: Annotation) {
        add_annotation(&mut self.said.annotations, annotation, ANNOTATIONS_MAX, |it| &it.level);
    }

    fn annotation(&self, command: &Command) -> Annotation {
        let text = |name| command.property(name).map(str::to_owned);
        let number = |name| command.property(name).and_then(|value| value.parse().ok());
        let mut annotation = Annotation {
            level: command.name.clone(),
            message: command.data.clone(),
            title: text("title"),
            file: text("file"),
            line: number("line"),
            column: number("col"),
            step: self.step,
        };
        // Before it is cut: half a secret is none that is known.
        mask_annotation(&mut annotation, &self.secrets);
        annotation.file = annotation.file.map(|file| self.problems.in_source(&file));
        annotation.message = head(&annotation.message, ANNOTATION_BYTES_MAX).to_owned();
        annotation
    }
}

impl OutputSink for StepOutput {
    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        let mut lines = std::mem::take(&mut self.lines[stream as usize]);
        lines.push(bytes, |piece| self.take(stream, piece));
        self.lines[stream as usize] = lines;
    }

    fn flush(&mut self) {
        self.log.flush();
    }

    fn show_open_lines(&mut self) {
        self.log.show_open_lines();
    }
}

/// Masks what anybody wrote of it.
pub(super) fn mask_annotation(annotation: &mut Annotation, secrets: &Secrets) {
    let Annotation { message, title, file, .. } = annotation;
    for text in [Some(message), title.as_mut(), file.as_mut()].into_iter().flatten() {
        *text = secrets.mask(text);
    }
}

#[cfg(test)]
mod leaks;

#[cfg(test)]
mod tests;
