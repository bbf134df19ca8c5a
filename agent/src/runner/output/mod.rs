//! Processes a step's output: executes workflow commands, masks secrets and logs the remaining
//! text. The stored output of a cached step is replayed through the same code.

use std::collections::BTreeSet;

use steading_model::limits::truncate_utf8;
use steading_workflow::job::{Annotation, add_annotation};

use crate::logs::JobLogs;
use crate::mask::Secrets;
use crate::process::{OutputSink, Stream};
use merged_log::MergedLog;
use problem_matchers::ProblemScanner;
use workflow_commands::{Command, CommandReader, LineSplitter, Piece, is_command_name};

/// Maximum number of annotations per step. GitHub shows fewer than this.
const ANNOTATIONS_MAX: usize = 100;

/// Maximum length of an annotation's message, in bytes.
const ANNOTATION_BYTES_MAX: usize = 16 << 10;

/// Maximum total size in bytes of the values that one step sets with `::set-output` and
/// `::save-state`. It equals the size limit of the output file.
pub(super) const OUTPUTS_BYTES_MAX: usize = 16 << 20;

/// A `stop-commands` token longer than this many bytes is masked, so that it cannot be read from
/// the log.
const STOP_TOKEN_MASKED_ABOVE: usize = 6;

/// The annotations, values and errors produced by a step's workflow commands.
#[derive(Clone, Debug, Default)]
pub(super) struct CommandResults {
    pub(super) annotations: Vec<Annotation>,
    /// Values from the deprecated `::set-output` command.
    pub(super) outputs: Vec<(String, String)>,
    /// Values from the deprecated `::save-state` command.
    pub(super) state: Vec<(String, String)>,
    /// Values from the deprecated `::set-env` command. `path` holds those from `::add-path`.
    pub(super) env: Vec<(String, String)>,
    pub(super) path: Vec<String>,
    /// Command errors. They fail the step even if its process succeeds.
    pub(super) errors: Vec<String>,
}

/// The output sink of one step.
#[derive(Debug)]
pub(super) struct StepOutput {
    /// One line splitter per stream, because a command must start a line within its own stream.
    lines: [LineSplitter; 2],
    commands: CommandReader,
    log: MergedLog,
    secrets: Secrets,
    command_results: CommandResults,
    step: u32,
    /// True if `ACTIONS_STEP_DEBUG` is enabled.
    debug: bool,
    /// True after `::echo::on`.
    echo: bool,
    /// True if `ACTIONS_ALLOW_UNSECURE_COMMANDS` is enabled.
    unsecure: bool,
    unsecure_warned: bool,
    /// Total size in bytes of the names and values that commands have set.
    output_bytes: usize,
    /// True once the step has been warned about masking an empty string. The warning is shown only
    /// once.
    warned: bool,
    problems: ProblemScanner,
    /// The files that `add-matcher` and `remove-matcher` commands have read.
    matcher_files: BTreeSet<String>,
}

impl StepOutput {
    pub(super) fn new(logs: JobLogs, stream: u32, secrets: Secrets, debug: bool) -> Self {
        Self {
            lines: Default::default(),
            commands: CommandReader::default(),
            log: MergedLog::new(logs, stream, secrets.clone()),
            secrets,
            command_results: CommandResults::default(),
            step: stream,
            debug,
            echo: false,
            unsecure: false,
            unsecure_warned: false,
            output_bytes: 0,
            warned: false,
            problems: ProblemScanner::default(),
            matcher_files: BTreeSet::new(),
        }
    }

    /// Enables problem matching with the given scanner.
    #[must_use]
    pub(super) fn with_problem_scanner(self, problems: ProblemScanner) -> Self {
        Self { problems, ..self }
    }

    pub(super) fn matcher_files(&self) -> &BTreeSet<String> {
        &self.matcher_files
    }

    /// Enables or disables the deprecated `set-env` and `add-path` commands.
    pub(super) fn allow_unsecure(&mut self, allowed: bool) {
        self.unsecure = allowed;
    }

    /// Writes a runner message to the log.
    pub(super) fn line(&mut self, text: &str) {
        self.log.runner_line(text);
    }

    /// Writes an error from the runner to the log, and adds it as an annotation.
    pub(super) fn error(&mut self, text: &str) {
        self.log_and_annotate("error", text);
    }

    /// Writes a warning from the runner to the log, and adds it as an annotation.
    pub(super) fn warning(&mut self, text: &str) {
        self.log_and_annotate("warning", text);
    }

    fn log_and_annotate(&mut self, level: &str, text: &str) {
        self.line(&format!("##[{level}]{text}"));
        let (level, message) = (level.to_owned(), text.to_owned());
        self.annotate(Annotation { level, message, step: self.step, ..Annotation::default() });
    }

    /// Processes the incomplete last line of each stream.
    fn end_lines(&mut self) {
        for stream in [Stream::Out, Stream::Err] {
            let mut lines = std::mem::take(&mut self.lines[stream as usize]);
            lines.finish(|piece| self.process_piece(stream, piece));
            for problem in self.problems.end(stream, &self.secrets) {
                self.annotate(Annotation { step: self.step, ..problem });
            }
        }
    }

    /// Flushes all buffered output and returns the results of the step's commands.
    pub(super) fn finish(mut self) -> CommandResults {
        self.end_lines();
        self.log.finish();
        // Mask at the end, because the step may have registered a secret after using it in an
        // annotation.
        for annotation in &mut self.command_results.annotations {
            mask_annotation(annotation, &self.secrets);
        }
        self.command_results
    }

    /// Logs a piece of output or executes it as a command. Returns true if the piece was a command.
    fn process_piece(&mut self, stream: Stream, piece: Piece<'_>) -> bool {
        let (text, line) = match piece {
            Piece::Text(text) => (text, None),
            Piece::Line(line) => (line, self.commands.read(line)),
            // Treat an overlong line as text, except for `add-mask`, where logging it would reveal
            // the secret.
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
        self.run_command(stream, command, text);
        true
    }

    /// Masks a command that will be displayed, before its escapes are decoded. Decoding could turn
    /// a known form of a secret, such as its URL encoding, into a form that is not masked.
    fn mask_command(&self, command: Command, line: &str) -> Command {
        if !self.secrets.occur_in(line) {
            return command;
        }
        let (name, data) = (command.name, "***".to_owned());
        let masked = Command::parse(&self.secrets.mask(line)).filter(|masked| masked.name == name);
        masked.unwrap_or(Command { name, data, properties: Vec::new() })
    }

    fn run_command(&mut self, stream: Stream, command: Command, line: &str) {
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
                let file = command.data.trim();
                match self.problems.read_file(file, name == "add-matcher") {
                    Ok(()) => drop(self.matcher_files.insert(file.to_owned())),
                    Err(error) => self.warning(&format!("{name} {file}: {error}")),
                }
            }
            "group" | "endgroup" => self.line_of(stream, &command.name, &command.data),
            // This typically comes from an unset secret, as in a run for a fork.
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
        if !std::mem::replace(&mut self.unsecure_warned, true) {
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
            "save-state" => self.command_results.state.push((name, value)),
            "set-env" => self.command_results.env.push((name, value)),
            "add-path" => self.command_results.path.push(value),
            _ => self.command_results.outputs.push((name, value)),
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
            && let Err(error) = self.secrets.add_display_only(token)
        {
            self.fail(format!("stop-commands: {error}"));
        }
        self.commands.stop(token.to_owned());
    }

    fn line_of(&mut self, stream: Stream, name: &str, data: &str) {
        self.log.text(stream, &format!("##[{name}]{data}\n"));
    }

    fn fail(&mut self, error: String) {
        // Report only the first error. One is enough to fail the step, which may repeat the same
        // mistake many times.
        if self.command_results.errors.is_empty() {
            self.error(&error);
            self.command_results.errors.push(error);
        }
    }

    /// Adds an annotation produced by a built-in action.
    pub(super) fn add_builtin_annotation(&mut self, annotation: Annotation) {
        self.annotate(Annotation { step: self.step, ..annotation });
    }

    fn annotate(&mut self, annotation: Annotation) {
        add_annotation(&mut self.command_results.annotations, annotation, ANNOTATIONS_MAX, |it| {
            &it.level
        });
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
        // Mask before truncating, because a partial secret would not be recognized.
        mask_annotation(&mut annotation, &self.secrets);
        annotation.file = annotation.file.map(|file| self.problems.in_source(&file));
        annotation.message = truncate_utf8(&annotation.message, ANNOTATION_BYTES_MAX).to_owned();
        annotation
    }
}

impl OutputSink for StepOutput {
    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        let mut lines = std::mem::take(&mut self.lines[stream as usize]);
        lines.push(bytes, |piece| self.process_piece(stream, piece));
        self.lines[stream as usize] = lines;
    }

    fn flush(&mut self) {
        self.log.flush();
    }

    fn show_open_lines(&mut self) {
        self.log.show_open_lines();
    }
}

/// Masks the message, title and file of an annotation.
pub(super) fn mask_annotation(annotation: &mut Annotation, secrets: &Secrets) {
    let Annotation { message, title, file, .. } = annotation;
    for text in [Some(message), title.as_mut(), file.as_mut()].into_iter().flatten() {
        *text = secrets.mask(text);
    }
}

#[cfg(test)]
mod leak_tests;
mod merged_log;
pub(crate) mod problem_matchers;
#[cfg(test)]
mod tests;
mod workflow_commands;
