//! The order in which a process's stdout and stderr are read.
//!
//! A step has two pipes, as on GitHub. If both have data, stdout comes first. A single pipe would
//! preserve the order, but a line on stderr could then split a workflow command or a secret.
//!
//! A step may mask a value on one stream (`::add-mask::`) and then print it on the other, even
//! between two of the supervisor's reads. The supervisor therefore alternates between the streams
//! until one is empty. The supervisor also reads the output of all concurrent processes before it
//! releases any process's output to the log.

use std::io::PipeReader;

use super::protocol::{CommandId, Report};
use super::syscalls::{PipeRead, read_some};
use crate::process::{OUTPUT_READS_MAX, Stream};

/// The output read from both streams in one round.
pub(super) struct OutputBatch {
    /// The chunks, with stdout first. Masks registered on stdout then apply to stderr, and an error
    /// message appears last.
    pieces: Vec<(Stream, Vec<u8>)>,
    /// True if one of the streams was drained. Otherwise the output must not be shown until more
    /// has been read.
    is_whole: bool,
}

/// What must still be read before a command's output may be flushed to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PendingFlush {
    Nothing,
    OwnOutput,
    /// The output of the other running commands. It will have been read by the next polling round.
    OtherCommands,
}

impl PendingFlush {
    /// Returns the reports for one round of reading a command's output, and updates the state.
    pub(super) fn turn(
        &mut self,
        line: CommandId,
        said: OutputBatch,
        is_alone: bool,
    ) -> Vec<Report> {
        let mut reports =
            Vec::from_iter((*self == Self::OtherCommands).then_some(Report::Flush(line)));
        let is_due = *self == Self::OwnOutput || !said.pieces.is_empty();
        reports
            .extend(said.pieces.into_iter().map(|(stream, it)| Report::Output(line, stream, it)));
        *self = match is_due {
            true if !said.is_whole => Self::OwnOutput,
            true if !is_alone => Self::OtherCommands,
            _ => Self::Nothing,
        };
        reports.extend((is_due && *self == Self::Nothing).then_some(Report::Flush(line)));
        reports
    }
}

/// Reads from both streams, and removes closed pipes.
pub(super) fn read_both(pipes: &mut Vec<(Stream, PipeReader)>, bytes: &mut [u8]) -> OutputBatch {
    read_alternately(|stream| {
        let at = pipes.iter().position(|it| it.0 == stream)?;
        match read_some(&mut pipes[at].1, bytes) {
            PipeRead::Bytes(len) => return Some(bytes[..len].to_vec()),
            PipeRead::End => drop(pipes.remove(at)),
            PipeRead::Nothing => (),
        }
        None
    })
}

/// Reads the streams alternately. If neither is drained, the last read is from stdout, where
/// workflow commands are written.
fn read_alternately(mut read: impl FnMut(Stream) -> Option<Vec<u8>>) -> OutputBatch {
    let mut pieces = Vec::from_iter(read(Stream::Out).map(|it| (Stream::Out, it)));
    let (first, more) = (pieces.len(), 2 * (OUTPUT_READS_MAX - 1));
    let turns = [Stream::Err, Stream::Out].into_iter().cycle().take(more);
    pieces.extend(turns.map_while(|stream| Some((stream, read(stream)?))));
    pieces.sort_by_key(|it| it.0);
    OutputBatch { is_whole: pieces.len() < first + more, pieces }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mask_written_between_reads_is_batched_with_the_secret() {
        check(&["", "value", "mask", ""], "mask value");
        check(&["a", "b", "value", "mask", ""], "a value b mask");
        check(&["a", ""], "a");
        check(&["a", "b", "c", "value", "mask"], "a c mask b value …");
        check(&["", "a", "b", "c", "value"], "b value a c …");
    }

    #[test]
    fn output_is_flushed_only_after_all_mask_sources_are_read() {
        let mut held = PendingFlush::Nothing;
        for (text, is_whole, is_alone, want) in [
            ("a", true, true, "a!"),
            ("", true, true, ""),
            ("b", false, true, "b"),
            ("", true, true, "!"),
            ("c", true, false, "c"),
            ("d", false, false, "!d"),
            ("", true, false, ""),
            ("", true, false, "!"),
        ] {
            let pieces = Vec::from_iter(text.bytes().map(|it| (Stream::Out, vec![it])));
            let told =
                held.turn(1, OutputBatch { pieces, is_whole }, is_alone).into_iter().map(|it| {
                    match it {
                        Report::Output(_, _, bytes) => char::from(bytes[0]),
                        _ => '!',
                    }
                });
            assert_eq!(String::from_iter(told), want, "then {held:?}");
        }
    }

    /// Checks the order of the output. `reads` lists the data of stdout and stderr, alternately.
    fn check(reads: &[&str], want: &str) {
        let mut reads = reads.iter().zip([Stream::Out, Stream::Err].into_iter().cycle());
        let said = read_alternately(|asked| {
            let (text, stream) = reads.next().expect("it is read once too often");
            assert_eq!(asked, stream);
            (!text.is_empty()).then(|| text.as_bytes().to_vec())
        });
        let text = Vec::from_iter(said.pieces.into_iter().map(|it| it.1)).join(&b' ');
        assert_eq!(String::from_utf8_lossy(&text) + if said.is_whole { "" } else { " …" }, want);
    }
}
