//! Answers on stdout, and what people are told beside them.

use std::io::{ErrorKind, Write as _, stdout};
use std::os::fd::AsFd as _;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context as _;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::exit::Failure;
use crate::offered;
use crate::text::{columns, folded, table_sparing};

static HAS_ANSWERED: AtomicBool = AtomicBool::new(false);

/// Whether some of an answer was written.
pub fn has_answered() -> bool {
    HAS_ANSWERED.load(Ordering::Relaxed)
}

/// Writes lines for people to stderr.
pub fn tell(lines: impl AsRef<str>) {
    eprint!("{}", folded(lines.as_ref(), columns(std::io::stderr())));
}

/// [`tell()`] of one line, which is written as for `eprintln!`.
macro_rules! tell_line {
    ($($words:tt)*) => { $crate::out::tell(format!($($words)*) + "\n") };
}
pub(crate) use tell_line;

/// Writes an answer. A reader that went away, as `head` does, has read what it wanted.
///
/// # Errors
///
/// [`Failure::Farm`] where the answer cannot be written: the caller would take half of it
/// for all.
pub fn print(text: impl std::fmt::Display) -> Result<(), Failure> {
    bytes(text.to_string().as_bytes()).map(|_| ())
}

/// Writes a part of a long answer; `false` when nobody reads any more.
///
/// # Errors
///
/// As [`print`].
pub fn bytes(bytes: &[u8]) -> Result<bool, Failure> {
    HAS_ANSWERED.fetch_or(!bytes.is_empty(), Ordering::Relaxed);
    let mut out = stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error).context("cannot write to stdout").map_err(Failure::Farm),
    }
}

/// Resolves when the reader of a pipe went away, so that nobody waits for what would be
/// written next; of a file or a terminal never.
pub(crate) async fn unread() {
    static GONE: LazyLock<watch::Receiver<bool>> = LazyLock::new(|| {
        let (gone, heard) = watch::channel(false);
        // A thread of its own: it waits as long as the process lives. Without one nobody hears.
        let _ = std::thread::Builder::new().name("reader".to_owned()).spawn(move || {
            let out = stdout();
            // Errors and ends are told without being asked for.
            let mut waits = [PollFd::new(out.as_fd(), PollFlags::empty())];
            if poll(&mut waits, PollTimeout::NONE).is_ok() {
                gone.send_replace(true);
            }
        });
        heard
    });
    if GONE.clone().wait_for(|gone| *gone).await.is_err() {
        std::future::pending().await
    }
}

/// Writes sentences, as [`print`] does. They go on below where a terminal is too narrow, and their commands
/// are [`offered`].
///
/// # Errors
///
/// As [`print`].
pub fn prose(text: impl AsRef<str>) -> Result<(), Failure> {
    line(folded(&offered::within(text.as_ref()), columns(stdout())))
}

/// Writes a table as [`table_sparing`] lays it out, or where it has only its head the line `without`.
///
/// # Errors
///
/// As [`print`].
pub fn table(rows: &[Vec<String>], spare: &[&str], without: &str) -> Result<(), Failure> {
    if rows.len() > 1 { print(table_sparing(rows, spare)) } else { line(without) }
}

/// Writes a line, as [`print`] does.
///
/// # Errors
///
/// As [`print`].
pub fn line(text: impl std::fmt::Display) -> Result<(), Failure> {
    print(format_args!("{text}\n"))
}

/// Writes a line for people: to stdout, unless that is a program's, which asked for JSON.
///
/// # Errors
///
/// As [`print`].
pub fn say(as_json: bool, text: impl std::fmt::Display) -> Result<(), Failure> {
    if !as_json {
        return line(text);
    }
    eprintln!("{text}");
    Ok(())
}

/// Writes what [`say`] does, and for a program the object.
///
/// # Errors
///
/// As [`print`].
pub fn answer(as_json: bool, object: Value, text: impl std::fmt::Display) -> Result<(), Failure> {
    say(as_json, text)?;
    if as_json { line(object) } else { Ok(()) }
}

/// The [`answer`] of a verb that did one thing to what has that name. `done`: as `removed`.
///
/// # Errors
///
/// As [`print`].
pub fn done(as_json: bool, name: &str, done: &str, text: String) -> Result<(), Failure> {
    answer(as_json, json!({ "name": name, "done": done }), folded(&text, columns(stdout())))
}
