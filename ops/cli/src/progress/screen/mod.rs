//! Displays a run's progress. A terminal gets one live progress line per running job, and other
//! outputs get plain lines.

mod ctrl_c_echo;
mod escape_sequences;
mod log_lines;
pub mod render;

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::time::Instant;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use steading_proto::v1;

pub use escape_sequences::{TerminalFilter, strip_escape_sequences};
pub use log_lines::{LineBuffer, tail};

use crate::ui::text::{columns, wrap_lines};

/// Maximum number of progress lines, chosen to fit a small terminal. Further running jobs are shown
/// as a count.
const LIVE_LINES_MAX: usize = 16;

/// The stream that receives human-readable output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    Stdout,
    /// Used with `--json`, which reserves stdout for the JSON output.
    Stderr,
}

/// The output device for a run's progress.
#[derive(Debug)]
pub struct Screen {
    stream: Stream,
    live: Option<ProgressLines>,
    has_colour: bool,
}

#[derive(Debug)]
struct ProgressLines {
    bars: MultiProgress,
    jobs: BTreeMap<u64, JobProgress>,
    /// The last line, which counts the waiting jobs and the running jobs that have no progress
    /// line.
    rest: ProgressBar,
    _echo: Option<ctrl_c_echo::EchoGuard>,
}

#[derive(Debug)]
struct JobProgress {
    /// The job's progress line, or `None` while all lines are in use.
    bar: Option<ProgressBar>,
    job: v1::Job,
    since: Instant,
}

impl Screen {
    /// Creates a screen that uses progress lines if the stream is a capable terminal.
    pub fn new(stream: Stream) -> Self {
        let terminal = match stream {
            Stream::Stdout => std::io::stdout().is_terminal(),
            Stream::Stderr => std::io::stderr().is_terminal(),
        };
        let dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb");
        // See <https://no-color.org>.
        let has_colour =
            terminal && !dumb && std::env::var_os("NO_COLOR").is_none_or(|it| it.is_empty());
        Self { stream, live: (terminal && !dumb).then(|| ProgressLines::new(stream)), has_colour }
    }

    /// Creates a screen without progress lines or colours, even on a terminal.
    pub fn plain(stream: Stream) -> Self {
        Self { stream, live: None, has_colour: false }
    }

    /// Whether the screen shows progress lines. If it does, successful steps are not printed
    /// individually.
    pub fn is_live(&self) -> bool {
        self.live.is_some()
    }

    /// Prints text above the progress lines.
    pub fn print(&self, text: impl AsRef<[u8]>) {
        let text = text.as_ref();
        if text.is_empty() {
            return;
        }
        let write = || {
            // Ignore write errors, so that a closed pipe does not abort the run.
            let _ = match self.stream {
                Stream::Stdout => {
                    let mut out = std::io::stdout().lock();
                    out.write_all(text).and_then(|()| out.flush())
                }
                Stream::Stderr => std::io::stderr().write_all(text),
            };
        };
        match &self.live {
            Some(live) => live.bars.suspend(write),
            None => write(),
        }
    }

    /// Prints one line above the progress lines.
    pub fn line(&self, line: impl AsRef<str>) {
        self.print(format!("{}\n", line.as_ref()));
    }

    /// Like [`Self::line`], but wraps the text to the terminal's width.
    pub fn prose(&self, line: &str) {
        self.line(self.folded(line));
    }

    fn folded(&self, lines: &str) -> String {
        match self.stream {
            Stream::Stdout => wrap_lines(lines, columns(std::io::stdout())),
            Stream::Stderr => wrap_lines(lines, columns(std::io::stderr())),
        }
    }

    /// Prints job result lines, and colours their leading status symbols if the terminal supports
    /// colour.
    pub fn print_results(&self, lines: &str) {
        let lines = &self.folded(lines);
        match self.has_colour {
            true => self.print(render::coloured(lines)),
            false => self.print(lines),
        }
    }

    /// Adds or updates the progress line of a running job.
    pub fn update_job(&mut self, job: &v1::Job) {
        if let Some(live) = &mut self.live {
            live.update_job(job);
        }
    }

    /// Removes a job's progress line.
    pub fn remove_job(&mut self, job: u64) {
        if let Some(live) = &mut self.live
            && let Some(bar) = live.jobs.remove(&job).and_then(|it| it.bar)
        {
            bar.finish_and_clear();
            live.bars.remove(&bar);
        }
    }

    /// Redraws the progress lines with their current elapsed times.
    pub fn tick(&mut self, waiting: usize, running: usize, cancelling: bool) {
        if let Some(live) = &mut self.live {
            live.tick(waiting, running, cancelling);
        }
    }

    /// Removes all progress lines and switches to plain output.
    pub fn clear(&mut self) {
        if let Some(live) = &self.live {
            // Ignore errors, because the terminal may have been closed.
            let _ = live.bars.clear();
        }
        self.live = None;
    }
}

impl ProgressLines {
    fn new(stream: Stream) -> Self {
        let bars = MultiProgress::with_draw_target(match stream {
            Stream::Stdout => ProgressDrawTarget::stdout(),
            Stream::Stderr => ProgressDrawTarget::stderr(),
        });
        let rest = bars.add(ProgressBar::new_spinner().with_style(style("{wide_msg}")));
        let _echo = match stream {
            Stream::Stdout => ctrl_c_echo::EchoGuard::new(std::io::stdout()),
            Stream::Stderr => ctrl_c_echo::EchoGuard::new(std::io::stderr()),
        };
        Self { bars, jobs: BTreeMap::new(), rest, _echo }
    }

    fn update_job(&mut self, job: &v1::Job) {
        if let Some(known) = self.jobs.get_mut(&job.job_id) {
            if known.job.attempt != job.attempt {
                known.since = Instant::now();
            }
            known.job = job.clone();
        } else {
            let bar = JobProgress { bar: None, job: job.clone(), since: Instant::now() };
            self.jobs.insert(job.job_id, bar);
        }
    }

    fn tick(&mut self, waiting: usize, running: usize, cancelling: bool) {
        // Subtract two columns for the spinner.
        let width = columns(std::io::stdout()).min(columns(std::io::stderr())).saturating_sub(2);
        let mut lines = self.jobs.values().filter(|it| it.bar.is_some()).count();
        for JobProgress { bar, job, since } in self.jobs.values_mut() {
            if bar.is_none() && lines < LIVE_LINES_MAX {
                let new = ProgressBar::new_spinner().with_style(style("{spinner} {wide_msg}"));
                *bar = Some(self.bars.insert_before(&self.rest, new));
                lines += 1;
            }
            let Some(bar) = bar else { continue };
            let elapsed = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
            bar.set_message(render::live_line(job, elapsed, cancelling, width));
            bar.tick();
        }
        let unseen = running.saturating_sub(lines);
        self.rest.set_message(overflow_line(unseen, waiting));
        self.rest.tick();
    }
}

fn overflow_line(unseen: usize, waiting: usize) -> String {
    match (unseen, waiting) {
        (0, 0) => String::new(),
        (0, waiting) => format!("  {waiting} waiting"),
        (unseen, 0) => format!("  {unseen} more running"),
        (unseen, waiting) => format!("  {unseen} more running, {waiting} waiting"),
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is a constant that a test draws")
}

#[cfg(test)]
mod tests {
    use indicatif::InMemoryTerm;

    use super::*;

    #[test]
    fn a_terminal_has_one_line_per_running_job() {
        let (mut screen, term) = in_memory();
        for id in 1..=2 {
            screen.update_job(&job(id));
        }
        screen.tick(3, 2, false);
        let lines = contents(&term);
        assert!(lines[0].contains("job 1"), "{lines:?}");
        assert!(lines[1].contains("job 2"), "{lines:?}");
        assert_eq!(lines[2], "  3 waiting");
        screen.remove_job(1);
        screen.tick(0, 1, true);
        let lines = contents(&term);
        assert!(lines[0].contains("job 2  (run cancelled)"), "{lines:?}");
        assert!(!lines.iter().any(|line| line.contains("job 1")), "{lines:?}");
    }

    #[test]
    fn jobs_beyond_the_terminals_rows_are_counted() {
        let (mut screen, term) = in_memory();
        for id in 1..=20 {
            screen.update_job(&job(id));
        }
        screen.tick(5, 20, false);
        let lines = contents(&term);
        assert_eq!(lines.len(), LIVE_LINES_MAX + 1);
        assert_eq!(lines[LIVE_LINES_MAX], "  4 more running, 5 waiting");
        screen.remove_job(1);
        screen.tick(5, 19, false);
        assert!(contents(&term)[LIVE_LINES_MAX - 1].contains("job 17"), "it gets the free line");
    }

    fn in_memory() -> (Screen, InMemoryTerm) {
        let term = InMemoryTerm::new(40, 80);
        let live = ProgressLines::new(Stream::Stderr);
        live.bars.set_draw_target(ProgressDrawTarget::term_like(Box::new(term.clone())));
        (Screen { has_colour: false, stream: Stream::Stderr, live: Some(live) }, term)
    }

    fn contents(term: &InMemoryTerm) -> Vec<String> {
        term.contents().lines().map(str::to_owned).collect()
    }

    fn job(id: u64) -> v1::Job {
        v1::Job { job_id: id, name: format!("job {id}"), attempt: 1, ..Default::default() }
    }
}
