//! Tests of workflow commands, masking and stream merging in a step's output.

use Stream::{Err, Out};

use super::*;
use crate::process::SideEffects;
use crate::runner::command_files::Effects;

#[test]
fn commands_produce_the_expected_log_and_results() {
    check("hello\n", "hello\n", "");
    check("::add-mask::s3cret\nsay s3cret\n", "say ***\n", "");
    check("::error file=a.c,line=3::bad\n", "##[error]bad\n", "error a.c:3 bad");
    check(
        "::add-mask::50%25 of all\n::notice::50%25%20of%20all\n",
        "##[notice]***\n",
        "notice ***",
    );
    check("::debug::quiet\n", "", "");
    check("::echo::on\n::debug::loud\n", "::debug::loud\n", "");
    check("::group::G\nin\n::endgroup::\n", "##[group]G\nin\n##[endgroup]\n", "");
    check("::set-output name=k::v\n", "", "k=v");
    check("::warning::the hidden thing\n", "##[warning]the *** thing\n", "warning the *** thing");
}

#[test]
fn variables_are_set_by_output_only_where_that_is_allowed() {
    let said =
        "::set-env name=A::1\n::set-env name=NODE_OPTIONS::x\n::add-path::/a\n::add-path::/b\n";
    for allowed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let logs = JobLogs::new(dir.path().into());
        let mut output = StepOutput::new(logs, 0, Secrets::default(), false);
        output.allow_unsecure(allowed);
        output.write(Out, said.as_bytes());
        let said = output.finish();
        let told: Vec<&str> = said.annotations.iter().map(|told| told.level.as_str()).collect();
        assert_eq!((said.errors.is_empty(), said.path.len()), (allowed, 2 * usize::from(allowed)));
        assert_eq!(told, if allowed { ["warning"] } else { ["error"] });
        let mut effects =
            Effects::read(&SideEffects { path: b"/c\n".into(), ..SideEffects::default() });
        effects.add_unsecure(said.env, said.path);
        let mut path = Vec::new();
        effects.prepend_to(&mut path);
        let want = if allowed { vec!["/c", "/b", "/a"] } else { vec!["/c"] };
        assert_eq!(
            (path, effects.env.len()),
            (want.into_iter().map(str::to_owned).collect(), usize::from(allowed))
        );
    }
}

#[test]
fn a_command_begins_a_line_of_its_own_stream() {
    let said = both(&[
        (Err, "downloading 100%"),
        (Out, "::add-mask::tok-8f2c91aa\n::set-output name=version::1.2.3\n"),
        (Err, ", verified\n::warning::on standard error\n"),
        (Out, "token is tok-8f2c91aa\n"),
    ]);
    assert_eq!(said.0, "downloading 100%, verified\n##[warning]on standard error\ntoken is ***\n");
    assert_eq!(said.1.outputs, [("version".to_owned(), "1.2.3".to_owned())]);
}

#[test]
fn text_after_a_command_in_a_redrawn_line_starts_a_new_line() {
    let (log, _) = run("10%\r20%\r::add-mask::tok-55aa55aa\rtok-55aa55aa\r::notice::n\n");
    assert_eq!(log, "10%\r20%\r\n***\r\n##[notice]n\n");
}

#[test]
fn mask_from_the_other_stream_applies_within_the_same_flush() {
    let (dir, mut output) = output();
    output.write(Out, b"token is tok-8f2c91aa\n::notice::tok-8f2c91aa\n");
    output.write(Err, b"::add-mask::tok-8f2c91aa\n");
    output.flush();
    assert_eq!(output.finish().annotations[0].message, "***");
    assert_eq!(log(&dir), "token is ***\n##[notice]***\n");
}

#[test]
fn secret_interrupted_by_the_other_stream_is_masked() {
    let (dir, mut output) = output();
    for (stream, bytes) in [(Out, "the hid"), (Err, "warm "), (Out, "den thing"), (Err, "up\n")] {
        output.write(stream, bytes.as_bytes());
        output.flush();
        output.show_open_lines();
    }
    output.finish();
    assert_eq!(log(&dir), "the \nwarm \n*** thing\nup\n");
}

#[test]
fn incomplete_lines_are_shown_without_mixing_streams() {
    let (dir, mut output) = output();
    output.write(Err, b"10%");
    output.flush();
    output.write(Out, b"one\n");
    output.flush();
    assert_eq!(log(&dir), "one\n", "not in the middle of a line");
    output.show_open_lines();
    assert_eq!(log(&dir), "one\n10%");
    output.write(Err, b" 20%\r");
    output.flush();
    assert_eq!(log(&dir), "one\n10% 20%\r", "a line that is shown goes on at once");
    output.write(Out, b"two\n");
    output.write(Err, b"30%\n");
    output.flush();
    output.line("[steading] three");
    assert_eq!(log(&dir), "one\n10% 20%\r\ntwo\n30%\n[steading] three\n");
}

#[test]
fn masking_an_empty_string_only_warns() {
    let (log, said) = run("::add-mask::\n::add-mask:: \ngoes on\n");
    assert_eq!((said.errors.len(), said.annotations.len()), (0, 1));
    assert!(log.ends_with("goes on\n"), "{log}");
}

#[test]
fn commands_that_would_be_dangerous_fail_the_step() {
    let said = run("::set-env name=PATH::/evil\n").1;
    assert!(said.errors[0].contains("disabled"), "{said:?}");
    let said = run("::stop-commands::error\n").1;
    assert!(said.errors[0].contains("invalid token"), "{said:?}");
}

#[test]
fn a_step_cannot_fill_the_agent_s_memory_or_time() {
    let value = "x".repeat(1 << 20);
    let lines: String = (0..40).map(|n| format!("::set-output name=k{n}::{value}\n")).collect();
    let (_, said) = run_in(&lines, 64 << 10);
    assert!(said.outputs.len() < 16 && said.errors.len() == 1, "{:?}", said.errors);

    let mask = |n| format!("::add-mask::secret-{n}\n{}", if n % 50 == 0 { "x\n" } else { "" });
    let masks: String = (0..20_000).map(mask).collect();
    let (log, said) = run_in(&format!("{masks}secret-19999\n"), 64 << 10);
    assert!(said.errors[0].contains("withheld"), "{:?}", said.errors);
    assert!(!log.contains("secret-19999"), "what is not masked is not shown");
}

fn check(input: &str, log: &str, said: &str) {
    let (text, heard) = run(input);
    assert_eq!(text, log, "log of {input:?}");
    let mut words = Vec::new();
    for annotation in heard.annotations {
        let Annotation { level, message, file, line, .. } = annotation;
        let place = file.map(|file| format!(" {file}:{}", line.unwrap_or(0)));
        words.push(format!("{level}{} {message}", place.unwrap_or_default()));
    }
    words.extend(heard.outputs.iter().map(|(name, value)| format!("{name}={value}")));
    assert_eq!(words.join(" "), said, "said by {input:?}");
}

fn run(input: &str) -> (String, CommandResults) {
    run_in(input, 5)
}

fn run_in(input: &str, piece: usize) -> (String, CommandResults) {
    let (dir, mut output) = output();
    for bytes in input.as_bytes().chunks(piece) {
        output.write(Out, bytes);
        output.flush();
    }
    let said = output.finish();
    (log(&dir), said)
}

fn both(input: &[(Stream, &str)]) -> (String, CommandResults) {
    let (dir, mut output) = output();
    for (stream, text) in input {
        output.write(*stream, text.as_bytes());
        output.flush();
    }
    let said = output.finish();
    (log(&dir), said)
}

/// Creates the output sink for a job that has the secret `hidden`.
fn output() -> (tempfile::TempDir, StepOutput) {
    let dir = tempfile::tempdir().unwrap();
    let secrets = Secrets::default();
    secrets.add_all(["hidden"]);
    let output = StepOutput::new(JobLogs::new(dir.path().into()), 0, secrets, false);
    (dir, output)
}

fn log(dir: &tempfile::TempDir) -> String {
    std::fs::read_to_string(dir.path().join("0")).unwrap_or_default()
}
