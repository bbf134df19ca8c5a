//! Runs the commands of the getting-started pages, and compares their output with the pages.
//!
//! The `sh` blocks run in order in one shell. A `text` block lists lines that the `sh` block before
//! it must print, apart from durations. An HTML comment above a block changes how it runs:
//! `test: skip`, `test: exits with N`, or `test: keeps running` for a server in its own terminal.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag, TagEnd};

use steading_capabilities::skip;

use crate::support::{TestDir, reserve_port};

/// The pages to test, in order. The second page continues in the repository that the first page
/// creates.
const PAGES: [&str; 2] = [
    include_str!("../../../docs/getting-started.md"),
    include_str!("../../../docs/getting-started-farm.md"),
];

/// Ports that the pages name. The test replaces each with a free one.
const PORTS: [&str; 2] = [":8080", ":7000"];

/// How long one block may take.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(300);

/// The marker that the shell prints after each block, followed by the block's exit code.
const END_OF_BLOCK: &str = "end of block, exit code";

#[test]
fn the_getting_started_pages_work_as_written() {
    let place = TestDir::empty();
    if !place.run(&["doctor"]).out.contains("found    isolation") {
        return skip("step-cache", "the pages cache a step, which needs seccomp notifications");
    }
    // An agent that runs as root runs its jobs as other users, who need access to its directory.
    fs::set_permissions(place.path(), Permissions::from_mode(0o755)).unwrap();
    let text = PORTS
        .iter()
        .fold(PAGES.join("\n"), |text, port| text.replace(port, &format!(":{}", reserve_port())));

    let blocks = blocks(&text);
    let compared = blocks.iter().filter(|block| !block.expected.is_empty()).count();
    assert!(compared >= 10, "only {compared} blocks show their output");
    let mut user = Terminal::open(&place, place.path(), 0);
    let mut servers = Vec::new();
    for block in blocks {
        match block.mode {
            Mode::Skip => (),
            Mode::Exits(code) => {
                let (output, actual) = user.run(&block.commands);
                assert_eq!(actual, code, "{}\n{output}", block.commands);
                assert!(block.is_shown_in(&output), "{block:#?}\n{output}");
            }
            Mode::KeepsRunning => {
                let mut server = Terminal::open(&place, &user.directory(), servers.len() + 1);
                server.send(&block.commands);
                let output = server.wait_until(|output| {
                    block.is_shown_in(output) || output.contains(END_OF_BLOCK)
                });
                assert!(!output.contains(END_OF_BLOCK), "{block:#?} has stopped:\n{output}");
                servers.push(server);
            }
        }
    }
}

/// An `sh` block of a page.
#[derive(Debug)]
struct Block {
    commands: String,
    mode: Mode,
    expected: String,
}

#[derive(Clone, Copy, Debug)]
enum Mode {
    Skip,
    Exits(i32),
    KeepsRunning,
}

impl Block {
    /// Whether each expected line starts a line of `output`, in the same order.
    fn is_shown_in(&self, output: &str) -> bool {
        let mut lines = output.lines().map(without_durations);
        let mut expected = self.expected.lines().map(without_durations);
        expected.all(|wanted| lines.any(|line| line.starts_with(&wanted)))
    }
}

/// `line` without words such as `34ms,` and `1m02s;`.
fn without_durations(line: &str) -> Vec<&str> {
    let is_duration = |word: &&str| {
        word.starts_with(|it: char| it.is_ascii_digit())
            && word.trim_end_matches([',', ';']).ends_with('s')
    };
    line.split_whitespace()
        .filter(|it| !is_duration(it))
        .map(|it| it.trim_end_matches(':'))
        .collect()
}

fn blocks(markdown: &str) -> Vec<Block> {
    let (mut blocks, mut mode, mut language) = (Vec::<Block>::new(), Mode::Exits(0), None);
    for event in Parser::new(markdown) {
        match event {
            Event::Html(comment) => {
                let directive = comment.trim().trim_start_matches("<!-- test: ");
                mode = match directive.trim_end_matches(" -->") {
                    "skip" => Mode::Skip,
                    "keeps running" => Mode::KeepsRunning,
                    other => Mode::Exits(other.trim_start_matches("exits with ").parse().unwrap()),
                };
            }
            Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(name))) => {
                if &*name == "sh" {
                    let mode = std::mem::replace(&mut mode, Mode::Exits(0));
                    blocks.push(Block { commands: String::new(), mode, expected: String::new() });
                }
                language = Some(name);
            }
            Event::End(TagEnd::CodeBlock) => language = None,
            Event::Text(text) => match language.as_deref() {
                Some("sh") => blocks.last_mut().unwrap().commands.push_str(&text),
                Some("text") => blocks.last_mut().unwrap().expected.push_str(&text),
                Some(other) => panic!("a `{other}` block is neither run nor compared"),
                None => (),
            },
            _ => (),
        }
    }
    blocks
}

/// A shell with `stead` on its `PATH`. Dropping it stops the shell and every process that it
/// started.
struct Terminal {
    shell: Child,
    /// The file that receives the shell's output. Its first `seen` bytes belong to earlier blocks.
    log: PathBuf,
    seen: usize,
}

impl Terminal {
    fn open(place: &TestDir, directory: &Path, number: usize) -> Self {
        let log = place.path().join(format!("terminal-{number}.log"));
        let output = File::create(&log).unwrap();
        let binaries = Path::new(env!("CARGO_BIN_EXE_stead")).parent().unwrap();
        let mut shell = Command::new("bash");
        for (name, value) in place.stead(&[]).get_envs() {
            match value {
                Some(value) => shell.env(name, value),
                None => shell.env_remove(name),
            };
        }
        shell.env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap()));
        shell.current_dir(directory).process_group(0).stdin(Stdio::piped());
        let shell = shell.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
        Self { shell, log, seen: 0 }
    }

    fn directory(&self) -> PathBuf {
        fs::read_link(format!("/proc/{}/cwd", self.shell.id())).unwrap()
    }

    /// Starts `commands`. The exit code comes from the last command that fails, or is 0 if none
    /// fails.
    fn send(&mut self, commands: &str) {
        // The trap on TERM makes the shell outlive its command, so that `drop` can wait for both.
        let script = format!(
            "code=0; trap 'code=$?' ERR; trap exit TERM\n\
             {{\n{commands}}} </dev/null\n\
             echo \"{END_OF_BLOCK} $code\"\n"
        );
        std::io::Write::write_all(self.shell.stdin.as_mut().unwrap(), script.as_bytes()).unwrap();
    }

    /// Runs `commands`, and returns their output and exit code.
    fn run(&mut self, commands: &str) -> (String, i32) {
        self.send(commands);
        let output =
            self.wait_until(|output| output.contains(END_OF_BLOCK) && output.ends_with('\n'));
        self.seen += output.len();
        let (output, code) = output.split_once(END_OF_BLOCK).unwrap();
        (output.to_owned(), code.trim().parse().unwrap())
    }

    /// Waits until the output of the current block satisfies `is_done`, and returns that output.
    fn wait_until(&self, is_done: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + BLOCK_TIMEOUT;
        loop {
            let output =
                String::from_utf8_lossy(&fs::read(&self.log).unwrap()[self.seen..]).into_owned();
            if is_done(&output) {
                return output;
            }
            assert!(Instant::now() < deadline, "timed out after this output:\n{output}");
            std::thread::park_timeout(Duration::from_millis(20));
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.shell.id().cast_signed()), Signal::SIGTERM);
        let _ = self.shell.wait();
    }
}
