//! Formats jobs, steps and annotations as lines of text. The functions in this module perform no
//! I/O.

use std::fmt::Write as _;

use steading_model::limits::STAGES_FROM;
use steading_model::{Conclusion, FailureClass};
use steading_proto::v1;
use steading_workflow::job::{Annotation, JobResult, PROCESS_FAILED, StepResult};

use super::escape_sequences::split_marker;
use crate::progress::run_summary::status_symbol;
use crate::ui::text::{clean, count, duration};

/// Maximum number of steps per job whose cache hits or misses are listed. `stead explain` lists
/// every miss.
pub const LISTED_STEPS_MAX: usize = 3;

/// Minimum terminal width at which a progress line shows the full reason for a wait.
const WIDE_TERMINAL_COLUMNS: usize = 110;

/// Width reserved for the elapsed time, such as `  12m34s`.
const CLOCK_CHARS: usize = 8;

/// Formats a step's result, such as `build  step 2 Link … ok 1.2s (cached)`.
pub fn step_line(job: &str, step: &v1::StepProgress) -> String {
    let ran = step.started_ms > 0 && step.finished_ms >= step.started_ms;
    let took = if ran { duration(step.finished_ms - step.started_ms) } else { String::new() };
    let end = match step.conclusion().to_model() {
        Some(Conclusion::Success) if step.forgiven => "failed (allowed)",
        Some(Conclusion::Success) => "ok",
        Some(Conclusion::Failure) => "failed",
        Some(Conclusion::Cancelled) => "cancelled",
        Some(Conclusion::Skipped) => "skipped",
        None => wait_reason(step).unwrap_or("ended"),
    };
    let took = if end == "skipped" { "" } else { took.as_str() };
    let cached = cache_suffix(step.cached, end.starts_with("failed"));
    let words = [end, took, cached].into_iter().filter(|word| !word.is_empty());
    let words: Vec<&str> = words.collect();
    format!("{}  {} … {}", clean(job), step_title(step.index, &step.name), words.join(" "))
}

/// The suffix for a step that this job did not execute.
///
/// Failures are never cached. A failed step that is marked as cached got its result from a
/// concurrent job that ran the same step.
pub const fn cache_suffix(is_cached: bool, has_failed: bool) -> &'static str {
    match (is_cached, has_failed) {
        (true, true) => "(shared with another job)",
        (true, false) => "(cached)",
        (false, _) => "",
    }
}

/// Describes the wait if the step is waiting for another job.
pub fn wait_reason(step: &v1::StepProgress) -> Option<&'static str> {
    let what = match step.index {
        ..STAGES_FROM => "waiting for the same step in another job",
        _ => "waiting for another job",
    };
    (step.status() == v1::step_progress::Status::Waiting).then_some(what)
}

/// The last unfinished step of a running job.
pub fn current_step(job: &v1::Job) -> Option<&v1::StepProgress> {
    let open = job.steps.iter().rfind(|step| step.status() != v1::step_progress::Status::Done);
    open.filter(|_| job.status() != v1::job::Status::Done)
}

/// Formats a step's number and name, such as `step 2 Link`. Pre- and post-steps have no number.
pub fn step_title(index: u32, name: &str) -> String {
    let number = if index < STAGES_FROM { format!("step {} ", index + 1) } else { String::new() };
    number + &clean(name)
}

/// Converts a step's final result into the progress message that a running job would have sent.
pub fn as_progress(step: &StepResult) -> v1::StepProgress {
    let conclusion: Option<Conclusion> = step.conclusion.parse().ok();
    v1::StepProgress {
        index: step.index,
        name: step.name.clone(),
        status: v1::step_progress::Status::Done.into(),
        conclusion: conclusion.map_or(0, |end| v1::Conclusion::from(end).into()),
        cached: step.cached,
        started_ms: step.started_ms,
        finished_ms: step.finished_ms,
        forgiven: step.outcome == "failure" && step.conclusion == "success",
    }
}

/// Formats a job's result, such as `✓ build  1.5s, 1 step executed, 2 cached`.
pub fn job_line(job: &v1::Job) -> String {
    let conclusion = job.conclusion().to_model();
    let mut line = format!("{} {}", status_symbol(conclusion), clean(&job.name));
    match conclusion {
        Some(Conclusion::Success) | None => (),
        Some(Conclusion::Failure) if job.continue_on_error => line.push_str("  failure (allowed)"),
        Some(other) => {
            let _ = write!(line, "  {other}");
        }
    }
    if job.started_ms > 0 && job.finished_ms >= job.started_ms {
        let _ = write!(line, "  {}", duration(job.finished_ms - job.started_ms));
        let _ = write!(line, ", {}", count(u64::from(job.steps_executed), "step"));
        if job.steps_cached > 0 {
            let _ = write!(line, " executed, {} cached", job.steps_cached);
        }
    }
    if conclusion != Some(Conclusion::Success)
        && !steading_core::is_generic_cancel_message(&job.message)
    {
        let _ = write!(line, ": {}", clean(&job.message));
    }
    line
}

/// Names the farm agent that ran a failed job, if the failure may have been caused by that machine
/// instead of a step.
pub fn agent_line(job: &v1::Job) -> Option<String> {
    let class = job.failure_class().to_model()?;
    let may_be_to_blame =
        class.may_be_agent_fault() || matches!(class, FailureClass::Config | FailureClass::Oom);
    let is_of_a_farm = !["", crate::host::AGENT_NAME].contains(&&*job.agent);
    (may_be_to_blame && is_of_a_farm).then(|| format!("  agent: {}", clean(&job.agent)))
}

/// Colours the status symbol at the start of each line green, red or yellow.
pub fn coloured(lines: &str) -> String {
    let colours =
        [(Conclusion::Success, 32), (Conclusion::Failure, 31), (Conclusion::Cancelled, 33)];
    let colour = |line: &str| {
        colours.iter().find_map(|(conclusion, colour)| {
            let mark = status_symbol(Some(*conclusion));
            Some(format!("\x1b[{colour}m{mark}\x1b[0m{}", line.strip_prefix(mark)?))
        })
    };
    lines
        .split_inclusive('\n')
        .map(|line| colour(line).unwrap_or_else(|| line.to_owned()))
        .collect()
}

/// Formats a running job's progress line with its name, current step and elapsed time. The names
/// are shortened to fit `columns`.
pub fn live_line(job: &v1::Job, elapsed_ms: u64, cancelling: bool, columns: usize) -> String {
    let running = current_step(job);
    let why = running
        .and_then(wait_reason)
        .map(|why| if columns < WIDE_TERMINAL_COLUMNS { "waiting" } else { why });
    let mut end = why.map_or_else(String::new, |why| format!(" ({why})"));
    if job.attempt > 1 {
        let _ = write!(end, "  attempt {}", job.attempt);
    }
    if cancelling {
        end.push_str("  (run cancelled)");
    }
    let _ = write!(end, "  {}", duration(elapsed_ms));
    let step = running
        .map_or_else(String::new, |step| format!("  {}", step_title(step.index, &step.name)));
    // Reserve a fixed width for the elapsed time, so that the names do not shift as the time grows.
    let width = columns.saturating_sub(end.len().max(CLOCK_CHARS));
    let name =
        shortened(&clean(&job.name), (width / 2).max(width.saturating_sub(step.chars().count())));
    format!("{name}{}{end}", shortened(&step, width.saturating_sub(name.chars().count())))
}

/// Shortens `text` by removing its middle, because the names of matrix jobs differ at the end.
fn shortened(text: &str, chars_max: usize) -> String {
    let chars = Vec::from_iter(text.chars());
    if chars.len() <= chars_max {
        return text.to_owned();
    }
    let (first, last) = (chars_max / 2, chars_max.saturating_sub(1) / 2);
    String::from_iter([&chars[..first], &['…'], &chars[chars.len() - last..]].concat())
}

/// Formats a failed step's name and the reason for its failure.
pub fn failed_line(step: &StepResult) -> String {
    format!("  {}: {}", step_title(step.index, &step.name), why(step))
}

/// Formats the details below a failed step: its last log lines, any hints, and the command that
/// prints the full log. `tail` is the end of the step's log.
pub fn failed_step(
    step: &StepResult,
    (tail, cut): (&str, bool),
    is_shown: bool,
    logs_command: &str,
) -> String {
    let mut text = String::new();
    if cut && is_shown {
        text.push_str("    …\n");
    }
    // Remove the log lines that repeat the failure reason, which is printed above.
    let end = format!("{PROCESS_FAILED} {}.\n", step.message);
    let lines = tail.strip_suffix(&end).unwrap_or(tail).lines();
    let lines = lines.filter(|it| is_shown && it.strip_prefix("##[error]") != Some(&step.message));
    for (word, rest) in lines.filter_map(|line| split_marker(line.as_bytes())) {
        let _ = writeln!(text, "    {word}{}", String::from_utf8_lossy(rest));
    }
    if tail.contains("No names found, cannot describe") || tail.contains("No tags can describe") {
        text.push_str(
            "  hint: as on GitHub, actions/checkout fetches no tags by default; set\n    \
             `fetch-depth: 0`, or `fetch-tags: true` if the tag is on this commit\n",
        );
    }
    let _ = match step.index {
        ..STAGES_FROM => writeln!(text, "  full log: {logs_command} --step {}", step.index + 1),
        _ => writeln!(text, "  full log: {logs_command}"),
    };
    text
}

/// Whether `tail` already contains the annotation's full text.
pub fn is_in_log_tail(annotation: &Annotation, tail: &str) -> bool {
    let Annotation { level, message, file: None, title: None, .. } = annotation else {
        return false;
    };
    tail.contains(&format!("##[{level}]{message}\n"))
}

/// Describes a step's failure with its exit code or signal and the agent's message.
fn why(step: &StepResult) -> String {
    let mut reasons = Vec::new();
    if let Some(signal) = step.signal {
        reasons.push(match nix::sys::signal::Signal::try_from(signal) {
            Ok(name) => format!("killed by {name} (signal {signal})"),
            Err(_) => format!("killed by signal {signal}"),
        });
    } else if let Some(code) = step.exit_code {
        reasons.push(format!("exit code {code}"));
    }
    // Do not repeat the exit code or signal if the agent's message already includes it.
    let known = reasons.first().is_some_and(|reason| step.message.contains(reason.as_str()));
    if known {
        reasons.clear();
    }
    if !step.message.is_empty() {
        reasons.push(clean(&step.message).into_owned());
    }
    if reasons.is_empty() { step.outcome.clone() } else { reasons.join(": ") }
}

/// Formats an annotation like a compiler diagnostic:
/// `build: warning: src/a.c:3:4: unused variable`.
pub fn annotation_line(job: &str, annotation: &Annotation) -> String {
    let mut line = format!("{}: {}: ", clean(job), clean(&annotation.level));
    if let Some(file) = &annotation.file {
        line.push_str(&clean(file));
        for number in [annotation.line, annotation.column].into_iter().flatten() {
            let _ = write!(line, ":{number}");
        }
        line.push_str(": ");
    }
    if let Some(title) = &annotation.title {
        let _ = write!(line, "{}: ", clean(title));
    }
    // Indent continuation lines, so that a job cannot make them look like output from `stead`.
    let message: Vec<_> = annotation.message.lines().map(clean).collect();
    line.push_str(&message.join("\n    "));
    line
}

/// Returns one line for each cacheable step that ran again and succeeded. The line explains why the
/// step ran, as in `step 2 Link: cache miss: …` or `not cached: …`.
pub fn cache_miss_lines(result: &JobResult) -> impl Iterator<Item = String> {
    let again = |step: &&StepResult| step.cacheable && step.outcome == "success";
    let explained = result.steps.iter().filter(again).filter(|step| !step.message.is_empty());
    explained
        .map(|step| format!("{}: {}", step_title(step.index, &step.name), clean(&step.message)))
}

/// Lists a job's cached steps and the time that the cache saved, such as
/// `cached: Build, Link; saved 12.0s`.
pub fn cached_line(result: &JobResult) -> Option<String> {
    let cached = || result.steps.iter().filter(|step| step.cached && step.outcome != "failure");
    let named = |step: &StepResult| {
        let is_shared = step.hit.as_ref().is_some_and(|hit| hit.shared);
        let shared = if is_shared { " (shared with another job)" } else { "" };
        format!("{}{shared}", clean(&step.name))
    };
    let mut names = Vec::from_iter(cached().take(LISTED_STEPS_MAX).map(named));
    let more = cached().count() - names.len();
    names.extend((more > 0).then(|| format!("{more} more")));
    let spent = cached().map(|step| step.finished_ms.saturating_sub(step.started_ms));
    let made = cached().filter_map(|step| Some(step.hit.as_ref()?.took_ms));
    let saved =
        made.fold(0, u64::saturating_add).saturating_sub(spent.fold(0, u64::saturating_add));
    let saved = if saved > 0 { format!("; saved {}", duration(saved)) } else { String::new() };
    (!names.is_empty()).then(|| format!("cached: {}{saved}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_line_says_how_it_ended_and_whether_it_ran() {
        let table = [
            (v1::Conclusion::Success, false, 1_250, "b  step 2 Link … ok 1.2s"),
            (v1::Conclusion::Success, true, 3, "b  step 2 Link … ok 3ms (cached)"),
            (v1::Conclusion::Failure, false, 3, "b  step 2 Link … failed 3ms"),
            (
                v1::Conclusion::Failure,
                true,
                3,
                "b  step 2 Link … failed 3ms (shared with another job)",
            ),
            (v1::Conclusion::Skipped, false, 0, "b  step 2 Link … skipped"),
        ];
        for (conclusion, cached, took, want) in table {
            let step = v1::StepProgress {
                index: 1,
                name: "Link".to_owned(),
                conclusion: conclusion.into(),
                cached,
                started_ms: 1_000,
                finished_ms: 1_000 + took,
                ..Default::default()
            };
            assert_eq!(step_line("b", &step), want);
        }
    }

    #[test]
    fn cached_line_lists_steps_and_time_saved() {
        let mut result = JobResult::default();
        for (name, cached, shared, want) in [
            ("a", false, false, None),
            ("b", true, false, Some("cached: b; saved 2.0s")),
            ("c", true, true, Some("cached: b, c (shared with another job); saved 4.0s")),
            ("d", true, false, Some("cached: b, c (shared with another job), d; saved 6.0s")),
            (
                "e",
                true,
                false,
                Some("cached: b, c (shared with another job), d, 1 more; saved 8.0s"),
            ),
        ] {
            let step = serde_json::json!({
                "id": "", "name": name, "outcome": "success", "conclusion": "success", "index": 0,
                "cached": cached, "started_ms": 100, "finished_ms": 200,
                "hit": {"writer": "local", "written_ms": 1, "took_ms": 2_100, "shared": shared},
            });
            result.steps.push(serde_json::from_value(step).unwrap());
            assert_eq!(cached_line(&result).as_deref(), want);
        }
        result.steps.iter_mut().for_each(|step| step.outcome = "failure".to_owned());
        assert_eq!(cached_line(&result), None, "it was another job's failure");
    }

    #[test]
    fn a_job_line_says_how_it_ended_and_why() {
        let job = v1::Job {
            name: "test (\u{1b}[1m8)".to_owned(),
            conclusion: v1::Conclusion::Failure.into(),
            message: "step 1 failed".to_owned(),
            started_ms: 1,
            finished_ms: 61_001,
            steps_executed: 1,
            steps_cached: 2,
            ..Default::default()
        };
        let want = "✗ test ( [1m8)  failure  1m01s, 1 step executed, 2 cached: step 1 failed";
        assert_eq!(job_line(&job), want);
        let allowed = v1::Job { continue_on_error: true, ..job.clone() };
        assert!(job_line(&allowed).contains("failure (allowed)"));
        let skipped = v1::Job {
            name: "s".to_owned(),
            conclusion: v1::Conclusion::Skipped.into(),
            ..Default::default()
        };
        assert_eq!(job_line(&skipped), "- s  skipped");
        let (conclusion, message) = (v1::Conclusion::Cancelled.into(), "cancelled".to_owned());
        assert_eq!(job_line(&v1::Job { conclusion, message, ..skipped }), "■ s  cancelled");
    }

    #[test]
    fn only_the_mark_that_begins_a_line_has_a_colour() {
        let want = "\x1b[32m✓\x1b[0m a ✗\n- b\n\x1b[31m✗\x1b[0m c\n";
        assert_eq!(coloured("✓ a ✗\n- b\n✗ c\n"), want);
    }

    #[test]
    fn a_live_line_names_the_step_that_runs() {
        let step = v1::StepProgress {
            index: 2,
            name: "Compile".to_owned(),
            status: v1::step_progress::Status::Running.into(),
            ..Default::default()
        };
        let mut job =
            v1::Job { name: "b".to_owned(), attempt: 1, steps: vec![step], ..Default::default() };
        assert_eq!(live_line(&job, 1_200, false, 80), "b  step 3 Compile  1.2s");
        let long = v1::Job {
            name: "Integration tests of payments (linux, pg-16)".to_owned(),
            ..job.clone()
        };
        assert_eq!(
            live_line(&long, 1_200, false, 50),
            "Integration t…inux, pg-16)  step 3 Compile  1.2s"
        );
        assert_eq!(live_line(&long, 1_200, false, 0), "……  1.2s");
        job.attempt = 2;
        job.steps.clear();
        assert_eq!(live_line(&job, 0, true, 80), "b  attempt 2  (run cancelled)  0ms");
    }

    #[test]
    fn a_failed_step_shows_its_exit_its_last_lines_and_the_command_for_all_of_them() {
        let step = StepResult { index: 1, name: "Test".to_owned(), exit_code: Some(2), ..result() };
        assert_eq!(failed_line(&step), "  step 2 Test: exit code 2");
        assert_eq!(
            failed_step(&step, ("x\ny\n", true), true, "stead logs run-1 b"),
            "    …\n    x\n    y\n  \
             full log: stead logs run-1 b --step 2\n"
        );
        let killed =
            StepResult { signal: Some(9), message: "out of memory".to_owned(), ..result() };
        assert_eq!(failed_line(&killed), "  step 1 : killed by SIGKILL (signal 9): out of memory");
        let said = StepResult { message: "killed by SIGKILL (signal 9)".to_owned(), ..killed };
        assert_eq!(why(&said), said.message);
    }

    #[test]
    fn an_annotation_reads_like_a_compilers() {
        let annotation = Annotation {
            level: "warning".to_owned(),
            message: "unused\nx".to_owned(),
            file: Some("a.c".to_owned()),
            line: Some(3),
            ..Default::default()
        };
        assert_eq!(annotation_line("b", &annotation), "b: warning: a.c:3: unused\n    x");
    }

    fn result() -> StepResult {
        let failure = "failure".to_owned();
        StepResult { outcome: failure.clone(), conclusion: failure, ..Default::default() }
    }
}
