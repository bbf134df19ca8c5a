//! The protocol between the agent and a supervisor, over two pipes. Each frame has a four-byte
//! little-endian length, a byte for the message type, and a payload.
//!
//! The two sides may be of different versions, because an upgrade can replace the binary while the
//! agent is running. The encoding of an existing message type must therefore never change.

use std::io;

use serde::{Deserialize, Serialize};

use crate::exec::isolation::{Failure, Spec, Started};
use crate::process::{Command, Exit, Leftovers, Stream};

/// Maximum frame size, in bytes. It covers the kernel's 2 MiB limit on arguments and environment,
/// after JSON escaping.
pub(crate) const FRAME_BYTES_MAX: usize = 16 << 20;

/// Maximum amount of output in one frame, in bytes. This is the capacity of a pipe.
pub(crate) const OUTPUT_FRAME_BYTES_MAX: usize = 64 << 10;

const HEADER_BYTES: usize = 5;

/// Identifies one of the commands that run concurrently under a supervisor.
pub(crate) type CommandId = u32;

/// A message from the agent to the supervisor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Runs a command.
    Run(CommandId, Command),
    /// Cancels a command and its descendants.
    Cancel(CommandId),
    /// Sets the lease deadline, in milliseconds on `CLOCK_BOOTTIME`. Zero means that there is no
    /// lease.
    Deadline(u64),
    /// Creates the namespaces in which the job's commands will run.
    Isolate(Box<Spec>),
    /// Kills the job's remaining processes.
    EndJob,
    /// Ends the job without a response. Used after [`Report::NothingLeft`].
    EndJobSilently,
    /// Like [`Self::EndJobSilently`], but leaves the namespaces for the next job.
    KeepNamespaces,
    /// Kills all processes immediately, because the lease was revoked.
    Fence,
    /// Cancels current and future commands with a shorter grace period, because the machine is
    /// about to shut down.
    CancelForShutdown,
}

/// A message from the supervisor to the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Report {
    Output(CommandId, Stream, Vec<u8>),
    /// All earlier output from the command's stdout and stderr has been sent, so the agent may
    /// write it to the log.
    Flush(CommandId),
    /// Sent before a command's exit status if the job has no other processes, so that ending the
    /// job would have nothing to kill or report.
    NothingLeft(CommandId),
    Exited(CommandId, Exit),
    NotStarted(CommandId, NotStarted),
    /// The job's processes are gone, except for the listed survivors.
    JobEnded(Leftovers),
    /// The response to [`Request::Isolate`].
    Isolated(Result<Started, Failure>),
    Frozen,
    Thawed,
}

/// Why a process could not be started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NotStarted {
    pub(crate) program: String,
    pub(crate) reason: String,
}

impl Request {
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Run(line, command) => frame(1, &of(*line, &json(command))),
            Self::Cancel(line) => frame(2, &line.to_le_bytes()),
            Self::Deadline(at_ms) => frame(3, &at_ms.to_le_bytes()),
            Self::EndJob => frame(4, &[]),
            Self::Fence => frame(5, &[]),
            Self::CancelForShutdown => frame(6, &[]),
            Self::EndJobSilently => frame(9, &[]),
            Self::Isolate(spec) => frame(10, &json(spec)),
            Self::KeepNamespaces => frame(11, &[]),
        }
    }

    fn decode(kind: u8, payload: &[u8]) -> io::Result<Self> {
        let line = || payload.split_first_chunk().ok_or_else(|| invalid("line"));
        let of = |line: &[u8; 4]| CommandId::from_le_bytes(*line);
        match kind {
            1 => Ok(Self::Run(of(line()?.0), serde_json::from_slice(line()?.1)?)),
            2 => Ok(Self::Cancel(of(line()?.0))),
            3 => {
                let bytes = payload.try_into().map_err(|_| invalid("deadline"))?;
                Ok(Self::Deadline(u64::from_le_bytes(bytes)))
            }
            4 => Ok(Self::EndJob),
            5 => Ok(Self::Fence),
            6 => Ok(Self::CancelForShutdown),
            9 => Ok(Self::EndJobSilently),
            10 => Ok(Self::Isolate(serde_json::from_slice(payload)?)),
            11 => Ok(Self::KeepNamespaces),
            _ => Err(invalid("request type")),
        }
    }
}

impl Report {
    /// Returns the command that this report concerns, or `None` if it concerns the whole job.
    pub(super) fn command_id(&self) -> Option<CommandId> {
        match self {
            Self::Output(line, ..)
            | Self::Flush(line)
            | Self::NothingLeft(line)
            | Self::Exited(line, _)
            | Self::NotStarted(line, _) => Some(*line),
            Self::JobEnded(_) | Self::Isolated(_) | Self::Frozen | Self::Thawed => None,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Output(line, Stream::Out, bytes) => frame(1, &of(*line, bytes)),
            Self::Output(line, Stream::Err, bytes) => frame(7, &of(*line, bytes)),
            Self::Flush(line) => frame(8, &line.to_le_bytes()),
            Self::NothingLeft(line) => frame(9, &line.to_le_bytes()),
            Self::Exited(line, exit) => frame(2, &of(*line, &json(exit))),
            Self::NotStarted(line, why) => frame(3, &of(*line, &json(why))),
            Self::JobEnded(left) => frame(4, &json(left)),
            Self::Frozen => frame(5, &[]),
            Self::Thawed => frame(6, &[]),
            Self::Isolated(outcome) => frame(10, &json(outcome)),
        }
    }

    fn decode(kind: u8, payload: &[u8]) -> io::Result<Self> {
        let line = || payload.split_first_chunk().ok_or_else(|| invalid("line"));
        let of = |line: &[u8; 4]| CommandId::from_le_bytes(*line);
        match kind {
            1 => Ok(Self::Output(of(line()?.0), Stream::Out, line()?.1.to_vec())),
            7 => Ok(Self::Output(of(line()?.0), Stream::Err, line()?.1.to_vec())),
            8 => Ok(Self::Flush(of(line()?.0))),
            9 => Ok(Self::NothingLeft(of(line()?.0))),
            2 => Ok(Self::Exited(of(line()?.0), serde_json::from_slice(line()?.1)?)),
            3 => Ok(Self::NotStarted(of(line()?.0), serde_json::from_slice(line()?.1)?)),
            4 => Ok(Self::JobEnded(serde_json::from_slice(payload)?)),
            5 => Ok(Self::Frozen),
            6 => Ok(Self::Thawed),
            10 => Ok(Self::Isolated(serde_json::from_slice(payload)?)),
            _ => Err(invalid("report type")),
        }
    }
}

/// Buffers received bytes and splits them into frames.
#[derive(Debug, Default)]
pub(crate) struct FrameBuffer {
    bytes: Vec<u8>,
    /// The number of leading bytes that have already been decoded.
    taken: usize,
}

impl FrameBuffer {
    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        // Drop the decoded bytes. Otherwise the buffer would grow without limit if frames never
        // ended at a read boundary.
        if self.taken == self.bytes.len() || self.taken >= OUTPUT_FRAME_BYTES_MAX {
            self.bytes.drain(..self.taken);
            self.taken = 0;
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next request, if its frame is complete.
    pub(crate) fn next_request(&mut self) -> io::Result<Option<Request>> {
        self.next(Request::decode)
    }

    /// Returns the next report, if its frame is complete.
    pub(crate) fn next_report(&mut self) -> io::Result<Option<Report>> {
        self.next(Report::decode)
    }

    fn next<T>(&mut self, decode: fn(u8, &[u8]) -> io::Result<T>) -> io::Result<Option<T>> {
        let rest = &self.bytes[self.taken..];
        let Some((header, rest)) = rest.split_first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let len = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
        if len > FRAME_BYTES_MAX {
            return Err(invalid("length"));
        }
        let Some(payload) = rest.get(..len) else {
            return Ok(None);
        };
        let message = decode(header[4], payload)?;
        self.taken += HEADER_BYTES + len;
        Ok(Some(message))
    }
}

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + payload.len());
    // The cast is safe, because senders limit payloads to far less than 4 GiB.
    bytes.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    bytes.push(kind);
    bytes.extend_from_slice(payload);
    bytes
}

fn of(line: CommandId, payload: &[u8]) -> Vec<u8> {
    [&line.to_le_bytes(), payload].concat()
}

fn json<T: Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("strings and numbers always have a JSON form")
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid {what} in a supervisor message"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_arrive_whole_however_they_are_cut() {
        let orders = [
            Request::Run(2, Command { argv: vec!["true".into()], ..Command::default() }),
            Request::Cancel(2),
            Request::Deadline(7),
            Request::Isolate(Box::default()),
            Request::EndJob,
            Request::EndJobSilently,
            Request::Fence,
            Request::CancelForShutdown,
        ];
        let wire: Vec<u8> = orders.iter().flat_map(Request::encode).collect();
        for piece in [1, 3, wire.len()] {
            let (mut buffer, mut seen) = (FrameBuffer::default(), Vec::new());
            for bytes in wire.chunks(piece) {
                buffer.extend(bytes);
                while let Some(order) = buffer.next_request().unwrap() {
                    seen.push(order);
                }
            }
            assert_eq!(seen, orders);
        }
    }

    #[test]
    fn command_from_an_agent_of_release_0_2_is_decoded() {
        let sent = br#"{"argv":["true"],"env":[["A","b"]],"cwd":"/w","user":null,"groups":[],
            "timeout":null,"outside":false,"inherits":false,"reads_null":false}"#;
        let (argv, env) = (vec!["true".into()], vec![("A".into(), "b".into())]);
        let command = Command { argv, env, cwd: "/w".into(), ..Command::default() };
        assert_eq!(Request::decode(1, &of(2, sent)).unwrap(), Request::Run(2, command));
    }

    #[test]
    fn buffer_stays_small_on_a_long_stream() {
        let report = Report::Output(0, Stream::Out, vec![7; OUTPUT_FRAME_BYTES_MAX - 1]).encode();
        let mut buffer = FrameBuffer::default();
        buffer.extend(&report[..100]);
        for _ in 0..100 {
            buffer.extend(&report[100..]);
            buffer.extend(&report[..100]);
            assert!(buffer.next_report().unwrap().is_some());
            assert!(buffer.bytes.len() < 4 * OUTPUT_FRAME_BYTES_MAX, "{}", buffer.bytes.len());
        }
    }

    #[test]
    fn malformed_frames_are_rejected() {
        for bad in
            [&[255, 255, 255, 255, 1][..], &[0, 0, 0, 0, 99], &[1, 0, 0, 0, 3, 0], &[0, 0, 0, 0, 2]]
        {
            let mut buffer = FrameBuffer::default();
            buffer.extend(bad);
            assert!(buffer.next_request().is_err());
        }
    }
}
