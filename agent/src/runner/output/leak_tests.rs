//! A randomized test that secrets never reach the log. It writes commands and secrets in random
//! chunks to both streams.
//!
//! `STEADING_LEAKS_SECONDS` sets the duration, and `STEADING_LEAKS_SEED` sets the first seed.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

use super::*;

/// Default test duration, in seconds.
const SECONDS: u64 = 2;

/// A fragment of a secret with this many characters counts as a leak. Shorter fragments occur by
/// chance.
const PART_CHARS: usize = 8;

#[test]
fn no_secret_leaks_however_the_output_is_cut() {
    let asked = |name| std::env::var(name).ok().map(|text| text.parse().expect("a number"));
    let seconds: u64 = asked("STEADING_LEAKS_SECONDS").unwrap_or(SECONDS);
    let drawn = std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as u64 >> 10);
    let first: u64 = asked("STEADING_LEAKS_SEED").unwrap_or(drawn);
    println!("STEADING_LEAKS_SEED={first}");
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut played = 0;
    while played == 0 || Instant::now() < end {
        simulate_step(first + played);
        played += 1;
    }
    println!("{played} steps, no leak");
}

/// Simulates one step with random secrets, and asserts that none leaks.
fn simulate_step(seed: u64) {
    let mut rng = XorShift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let known: Vec<String> = (0..rng.below(3)).map(|_| secret(&mut rng)).collect();
    let found: Vec<String> = (0..rng.below(4)).map(|_| secret(&mut rng)).collect();
    let dir = tempfile::tempdir().expect("a folder");
    let secrets = Secrets::default();
    secrets.add_all(known.iter().map(String::as_str));
    let logs = JobLogs::new(dir.path().into());
    let mut output = StepOutput::new(logs, 0, secrets, rng.below(2) == 0);

    // Bytes that each stream has yet to write. A value may be printed once its `add-mask` command
    // has been written.
    let mut pending: [Vec<u8>; 2] = Default::default();
    let mut shown = Vec::new();
    let (mut masked, mut to_mask) = (known, found);
    for _ in 0..rng.below(60) {
        let stream = rng.below(2);
        if rng.below(6) == 0
            && let Some(value) = to_mask.pop()
        {
            // Start the command on a new line of this stream, regardless of the other stream's
            // position.
            let line_end = ["\n", "\r", "\r\n"][rng.below(3)];
            let data = value.replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A");
            let begin = if pending[stream].is_empty() { "\n" } else { line_end };
            let command = format!("{begin}::add-mask::{data}{line_end}");
            pending[stream].extend_from_slice(command.as_bytes());
            // Write the command before any later output on either stream.
            write_all(&mut output, &mut pending, &mut rng);
            masked.push(value);
        } else {
            generate_output(&masked, &mut pending[stream], &mut shown, &mut rng);
        }
        if rng.below(3) == 0 {
            write_some(&mut output, &mut pending, &mut rng);
        }
    }
    write_all(&mut output, &mut pending, &mut rng);
    let said = output.finish();
    let log = std::fs::read(dir.path().join("0")).unwrap_or_default();
    let log = String::from_utf8(log).expect("a log is text");
    let texts = said.annotations.into_iter().flat_map(|a| [Some(a.message), a.title, a.file]);
    let annotations = texts.flatten().collect::<Vec<_>>().join("\n");
    let errors = said.errors.join("\n");
    // Fragments of a secret must not appear either.
    let parts = masked.iter().flat_map(|secret| secret.lines()).flat_map(|line| {
        let at: Vec<usize> = line.char_indices().map(|(at, _)| at).chain([line.len()]).collect();
        at.windows(PART_CHARS + 1)
            .map(|at| line[at[0]..at[PART_CHARS]].to_owned())
            .collect::<Vec<_>>()
    });
    for text in shown.into_iter().chain(parts) {
        for (place, told) in [("log", &log), ("annotations", &annotations), ("errors", &errors)] {
            assert!(
                !told.contains(text.as_str()),
                "STEADING_LEAKS_SEED={seed}: {text:?} is in the {place}:\n{told}"
            );
        }
    }
}

/// Appends random output to `out`. If the output includes a secret, adds the form that was printed
/// to `shown`.
fn generate_output(
    masked: &[String],
    out: &mut Vec<u8>,
    shown: &mut Vec<String>,
    rng: &mut XorShift,
) {
    let begin = ["", "", "\n", "\r", "\n::notice::", "\n::error file=a::", "\n::group::"];
    out.extend_from_slice(begin[rng.below(begin.len())].as_bytes());
    match rng.below(6) {
        0 => out.extend_from_slice(&[0xff, 0xe2, 0x82][..rng.below(4)]),
        1 => out.extend_from_slice("50% ä€ :: ##[ \\".as_bytes()),
        _ if masked.is_empty() => out.extend_from_slice(b"nothing to hide"),
        _ => {
            let secret = &masked[rng.below(masked.len())];
            let lines: Vec<&str> = secret.lines().collect();
            let text = if rng.below(2) == 0 { secret } else { lines[rng.below(lines.len())] };
            let spelled = encode_randomly(text, rng);
            // A multi-line value ends any command that it appears in, and its remaining lines are
            // plain text.
            out.extend_from_slice(spelled.as_bytes());
            shown.push(spelled);
        }
    }
    let end = ["", " ", "\n", "\r\n", "."];
    out.extend_from_slice(end[rng.below(end.len())].as_bytes());
}

/// Encodes `text` in a random format, independently of the masking code under test.
fn encode_randomly(text: &str, rng: &mut XorShift) -> String {
    let hex = |text: &str| {
        text.bytes().fold(String::new(), |mut out, byte| {
            write!(out, "{byte:02x}").expect("a string takes all");
            out
        })
    };
    let quoted = serde_json::to_string(text).expect("a string is JSON");
    match rng.below(9) {
        0 => STANDARD.encode(text),
        1 => STANDARD.encode(format!("{text}\n")),
        2 => URL_SAFE_NO_PAD.encode(text),
        3 => STANDARD.encode(format!("user:{text}")),
        4 => hex(text),
        5 => quoted[1..quoted.len() - 1].to_owned(),
        6 => text.bytes().fold(String::new(), |mut out, byte| {
            match byte {
                b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                    out.push(byte.into());
                }
                _ => write!(out, "%{byte:02X}").expect("a string takes all"),
            }
            out
        }),
        _ => text.to_owned(),
    }
}

/// Generates a secret of one or more lines, each with 8 to 40 random characters.
fn secret(rng: &mut XorShift) -> String {
    let chars: Vec<char> = "abcdefgh0123456789ABC+/=&<>'\"\\ %$é€:#".chars().collect();
    let line = |rng: &mut XorShift| -> String {
        let length = 8 + rng.below(33);
        let inner: String = (0..length).map(|_| chars[rng.below(chars.len())]).collect();
        // Add fixed ends, because surrounding whitespace is not part of a secret.
        format!("x{inner}y")
    };
    (0..1 + rng.below(2) * rng.below(3)).map(|_| line(rng)).collect::<Vec<_>>().join("\n")
}

fn write_some(output: &mut StepOutput, pending: &mut [Vec<u8>; 2], rng: &mut XorShift) {
    let streams = [Stream::Out, Stream::Err];
    let stream = rng.below(2);
    let length = rng.below(pending[stream].len().min(40) + 1);
    let bytes: Vec<u8> = pending[stream].drain(..length).collect();
    output.write(streams[stream], &bytes);
    match rng.below(4) {
        0 => output.flush(),
        1 => output.show_open_lines(),
        _ => (),
    }
}

fn write_all(output: &mut StepOutput, pending: &mut [Vec<u8>; 2], rng: &mut XorShift) {
    while pending.iter().any(|bytes| !bytes.is_empty()) {
        write_some(output, pending, rng);
    }
}

/// A xorshift random number generator.
struct XorShift(u64);

impl XorShift {
    fn below(&mut self, sides: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) as usize % sides.max(1)
    }
}
