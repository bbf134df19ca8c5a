//! Tests that observe real processes. The test binary also acts as the launcher.

#![expect(clippy::unwrap_used, reason = "clippy does not recognize tests without its harness")]

mod harness;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::LazyLock;
use std::{env, fs, thread};

use harness::{Judge, Recorder, Step, compile_guest, program, shell};
use steading_capabilities::skip;
use steading_observe::{Access, Finished, Operation, Program, SUB_COMMAND, Verdict};

static GUEST: LazyLock<PathBuf> = LazyLock::new(|| {
    let guest = Path::new(env!("CARGO_TARGET_TMPDIR")).join("observe-guest");
    assert!(compile_guest(&guest, &[]));
    guest
});

macro_rules! named {
    ($($test:ident,)*) => { &[$((stringify!($test), $test)),*] };
}

const TESTS: &[(&str, fn())] = named![
    file_calls_are_decoded,
    invalid_arguments_are_no_gap_and_long_paths_are_complete,
    socket_calls_are_decoded,
    unsupported_calls_are_gaps,
    io_uring_is_a_gap_unless_it_only_controls_epoll,
    signals_do_not_interrupt_calls_that_cannot_block,
    blocking_calls_stay_interruptible,
    ignored_signal_does_not_interrupt_epoll,
    processes_can_be_stopped_and_continued,
    step_can_use_ptrace_and_stays_observed,
    leak_sanitizer_works,
    program_inherits_nothing_from_the_launcher,
    first_executable_candidate_runs,
    failure_to_start_is_reported,
    survivors_are_named_and_keep_working,
    processes_keep_working_after_the_session_is_dropped,
    denied_call_fails_with_the_given_error,
    observer_panic_is_a_gap,
    program_runs_unobserved_below_another_listener,
    direct_child_runs_unobserved,
    session_finishes_without_a_launcher,
];

fn main() -> ExitCode {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    if arguments.first().is_some_and(|first| first == SUB_COMMAND) {
        return steading_observe::main(&arguments[1..]);
    }
    let mut words = arguments.iter().filter_map(|word| word.to_str());
    let filter = words.clone().next().filter(|word| !word.starts_with('-')).unwrap_or_default();
    let tests = TESTS.iter().filter(|(name, _)| name.contains(filter));
    if words.clone().any(|word| word == "--ignored") {
        return ExitCode::SUCCESS;
    }
    if words.any(|word| word == "--list") {
        tests.for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    if let Err(reason) = steading_observe::support() {
        skip("observation", reason);
        return ExitCode::SUCCESS;
    }
    let mut result = ExitCode::SUCCESS;
    for (name, test) in tests {
        let passed =
            thread::Builder::new().name((*name).into()).spawn(test).unwrap().join().is_ok();
        println!("test {name} ... {}", if passed { "ok" } else { "FAILED" });
        if !passed {
            result = ExitCode::FAILURE;
        }
    }
    result
}

fn guest(scenario: &str) -> Program {
    program(&[GUEST.to_str().unwrap(), scenario])
}

/// Runs a program that must succeed and be observed completely, and returns its events.
#[track_caller]
fn events(program: Program) -> Vec<String> {
    let (output, Finished { observer, gap, not_started, survivors }) = Step::new().run(program);
    assert!(output.status.success(), "{output:?} {not_started:?}");
    assert_eq!((gap, survivors), (None, Vec::new()));
    observer.events
}

fn file_calls_are_decoded() {
    let expected = [
        "Create d!",
        "Stat d",
        "Write { keeps_contents: false } d/f!",
        "SetAttributes d/f!",
        "SetTimes d/f!",
        "Read d/f",
        "Write { keeps_contents: true } d/f",
        "Write { keeps_contents: false } d/f",
        "Write { keeps_contents: true } d/f",
        "CreateSymlink s!",
        "LookUp s!",
        "Stat s!",
        "Stat s/",
        "LookUp missing",
        "List d!",
        "Link d/f g!",
        "Rename g! s! Exchange",
        "Read d/f!",
        "LookUp d",
        "Remove d/f!",
        "Create d/x (deleted)!",
        "LookUp d/x (deleted)",
        "LookUp d/x (deleted)/y",
    ];
    assert_eq!(events(guest("files")), expected);
}

fn invalid_arguments_are_no_gap_and_long_paths_are_complete() {
    let long = format!("LookUp {}", "b".repeat(1000));
    assert_eq!(events(guest("unusual-arguments")), ["LookUp edge", &long]);
}

fn socket_calls_are_decoded() {
    let expected = [
        "Serve",
        "Serve",
        "Contact 127.0.0.1 TCP",
        "Serve",
        "Contact 127.0.0.1 UDP",
        "Contact 127.0.0.1 UDP",
        "Contact 127.0.0.1 UDP",
        "Create socket!",
        "Serve",
        "Contact socket",
        "OtherProcess",
    ];
    assert_eq!(events(guest("sockets")), expected);
}

fn unsupported_calls_are_gaps() {
    for (scenario, gap) in [
        ("chroot", "the step changed its root directory"),
        ("unknown-call", "the step made an unknown system call"),
    ] {
        let (output, finished) = Step::new().run(guest(scenario));
        assert!(output.status.success());
        assert_eq!(finished.gap.as_deref(), Some(gap));
    }
}

fn io_uring_is_a_gap_unless_it_only_controls_epoll() {
    let (output, finished) = Step::new().run(guest("ring-open"));
    if output.status.code() == Some(77) {
        return skip("io_uring", "the kernel refuses to create a ring");
    }
    assert_eq!(finished.gap.as_deref(), Some("the step used io_uring"));
    events(guest("ring-epoll"));
}

fn signals_do_not_interrupt_calls_that_cannot_block() {
    events(guest("timer"));
}

fn blocking_calls_stay_interruptible() {
    events(guest("blocking"));
}

fn ignored_signal_does_not_interrupt_epoll() {
    if cfg!(target_arch = "x86_64") {
        events(guest("ignored-signal"));
    }
}

fn processes_can_be_stopped_and_continued() {
    events(guest("job-control"));
}

fn step_can_use_ptrace_and_stays_observed() {
    assert_eq!(events(guest("debugger"))[0], "LookUp traced");
}

fn leak_sanitizer_works() {
    let step = Step::new();
    let guest = step.root.join("guest");
    let works = compile_guest(&guest, &["-fsanitize=address"])
        && Command::new(&guest).arg("unknown-call").status().unwrap().success();
    if !works {
        return skip("asan", "`cc -fsanitize=address` does not produce a working program");
    }
    events(program(&[guest.to_str().unwrap(), "files"]));
}

fn program_inherits_nothing_from_the_launcher() {
    let script = "ls /proc/self/fd; env; exec grep -E '^Sig(Blk|Ign)' /proc/self/status";
    let (step, program) = (Step::new(), shell(script));
    let mut direct = Command::new("/bin/sh");
    direct.args(["-c", script]).env_clear().envs(program.env.clone()).current_dir(&step.root);
    let text = |bytes| String::from_utf8(bytes).unwrap();
    assert_eq!(text(step.run(program).0.stdout), text(direct.output().unwrap().stdout));
}

fn first_executable_candidate_runs() {
    let step = Step::new();
    fs::write(step.root.join("plain"), "").unwrap();
    let candidates =
        ["./missing", "./plain", "/", "/bin/sh", "/bin/false"].map(PathBuf::from).into();
    let (output, finished) = step.run(Program { candidates, ..shell("echo $0") });
    assert_eq!(output.stdout, b"/bin/sh\n");
    let Recorder { events, .. } = finished.observer;
    assert_eq!(events[..2], ["LookUp ./missing", "LookUp ./plain"]);
    assert!(events.contains(&"Execute /bin/sh".to_owned()));
}

fn failure_to_start_is_reported() {
    use io::ErrorKind::{NotFound, PermissionDenied};
    for (path, kind) in [("./missing", NotFound), ("/dev/null", PermissionDenied)] {
        let (output, finished) = Step::new().run(program(&[path]));
        assert_eq!(output.status.code(), Some(127));
        assert_eq!(finished.not_started.unwrap().kind(), kind);
    }
}

/// A script that leaves a background shell running. The shell runs `ls` after reading a line from
/// stdin.
const SURVIVOR: &str = "exec 3<&0; (read line <&3; ls -d /) &";

fn survivors_are_named_and_keep_working() {
    let step = Step::new();
    let session = step.listen(shell(SURVIVOR), step.recorder());
    let mut child = step.launch();
    let mut input = child.stdin.take().unwrap();
    child.wait().unwrap();
    assert_eq!(session.finish().survivors, ["sh"]);
    writeln!(input).unwrap();
    assert_eq!(io::read_to_string(child.stdout.unwrap()).unwrap(), "/\n");
}

fn processes_keep_working_after_the_session_is_dropped() {
    let step = Step::new();
    let session = step.listen(shell(SURVIVOR), step.recorder());
    let mut child = step.launch();
    let mut input = child.stdin.take().unwrap();
    child.wait().unwrap();
    drop(session);
    writeln!(input).unwrap();
    assert_eq!(io::read_to_string(child.stdout.unwrap()).unwrap(), "/\n");
}

fn denied_call_fails_with_the_given_error() {
    let step = Step::new();
    let judge = Judge(|access| match access {
        Access::File(_, Operation::Create) => Verdict::Deny(libc::EROFS),
        _ => Verdict::Allow,
    });
    let (output, _) = step.run_with(shell("mkdir d 2>&1"), judge);
    assert!(String::from_utf8_lossy(&output.stdout).contains("Read-only file system"));
    assert!(!step.root.join("d").exists());
}

fn observer_panic_is_a_gap() {
    let judge = Judge(|_| std::panic::resume_unwind(Box::new(())));
    let (output, finished) = Step::new().run_with(shell("ls -d /"), judge);
    assert_eq!(output.stdout, b"/\n");
    assert_eq!(finished.gap.as_deref(), Some("the observer panicked"));
}

fn program_runs_unobserved_below_another_listener() {
    let mut step = Step::new();
    step.wrapper.extend([GUEST.clone().into(), "below-listener".into()]);
    assert_runs_unobserved(&step, "cannot install a seccomp filter");
}

fn direct_child_runs_unobserved() {
    let mut step = Step::new();
    step.wrapper.clear();
    assert_runs_unobserved(&step, "own child process");
}

#[track_caller]
fn assert_runs_unobserved(step: &Step, reason: &str) {
    let (output, finished) = step.run(shell("grep TracerPid /proc/self/status"));
    assert_eq!(output.stdout, b"TracerPid:\t0\n");
    assert!(finished.gap.as_ref().unwrap().contains(reason), "{:?}", finished.gap);
    assert!(finished.observer.events.is_empty() && finished.not_started.is_none());
}

fn session_finishes_without_a_launcher() {
    let step = Step::new();
    let finished = step.listen(shell(""), step.recorder()).finish();
    assert_eq!(finished.gap.as_deref(), Some("the step ended before it could be observed"));
}
