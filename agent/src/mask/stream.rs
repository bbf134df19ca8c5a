//! Masks secrets in a byte stream, regardless of how the stream is split into chunks.

use std::ops::Range;
use std::sync::Arc;

use super::Secrets;
use super::fingerprints::Cursor;
use super::incremental_automata::Automata;

pub(super) const MASK: &[u8] = b"***";

/// Masking state for one output stream.
#[derive(Debug)]
pub(crate) struct MaskStream {
    secrets: Secrets,
    automata: Arc<Automata>,
    states: Vec<u32>,
    /// Progress of the search for large secrets in `buffered`.
    cursor: Cursor,
    /// Trailing bytes that have not been emitted because they may be the start of a secret.
    buffered: Vec<u8>,
    /// The ranges of `buffered` that contain secrets. They may overlap.
    covered: Vec<Range<usize>>,
    /// True if the last emitted byte was masked, so that adjacent matches produce a single `***`.
    masking: bool,
}

impl MaskStream {
    pub(crate) fn new(secrets: Secrets) -> Self {
        let automata = secrets.automata(0);
        let (states, buffered, covered) = (automata.start(), Vec::new(), Vec::new());
        Self {
            secrets,
            automata,
            states,
            cursor: Cursor::default(),
            buffered,
            covered,
            masking: false,
        }
    }

    /// Consumes `bytes`, and appends to `out` the masked output that later input can no longer
    /// affect.
    pub(crate) fn push(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        let automata = self.secrets.automata(bytes.len());
        // If secrets were added, search the buffered bytes again.
        if !Arc::ptr_eq(&automata, &self.automata) {
            (self.states, self.automata) = (automata.start(), automata);
            self.search(0);
        }
        let from = self.buffered.len();
        self.buffered.extend_from_slice(bytes);
        self.search(from);
        self.release(false, out);
    }

    /// Flushes the buffered bytes at the end of the stream.
    pub(crate) fn finish(&mut self, out: &mut Vec<u8>) {
        self.states = self.automata.start();
        self.release(true, out);
        self.masking = false;
    }

    fn search(&mut self, from: usize) {
        let mut at = from;
        while let Some((taken, longest)) =
            self.automata.find(&mut self.states, &self.buffered[at..])
        {
            at += taken;
            self.cover(at.saturating_sub(longest)..at);
        }
    }

    fn cover(&mut self, mut found: Range<usize>) {
        while let Some(last) =
            self.covered.pop_if(|last| last.end >= found.start && last.start <= found.end)
        {
            found = found.start.min(last.start)..found.end.max(last.end);
        }
        self.covered.push(found);
    }

    /// Emits the buffered bytes that can no longer become part of a match.
    fn release(&mut self, is_complete: bool, out: &mut Vec<u8>) {
        let mut end = self.buffered.len().saturating_sub(self.automata.depth(&self.states));
        if let Some(large) = &self.secrets.large {
            large.scan(&self.buffered, is_complete, &mut self.cursor, &mut self.covered);
            end = end.min(self.cursor.at);
            self.cursor.at -= end;
        }
        self.covered.sort_by_key(|covered| covered.start);
        self.covered.dedup_by(|later, kept| {
            let overlaps = later.start <= kept.end;
            if overlaps {
                kept.end = kept.end.max(later.end);
            }
            overlaps
        });
        let mut at = 0;
        for covered in &self.covered {
            let (start, stop) = (covered.start.min(end), covered.end.min(end));
            self.masking &= start == at;
            out.extend_from_slice(&self.buffered[at..start]);
            if start < stop && !std::mem::replace(&mut self.masking, true) {
                out.extend_from_slice(MASK);
            }
            at = stop;
        }
        self.masking &= at == end;
        out.extend_from_slice(&self.buffered[at..end]);
        self.buffered.drain(..end);
        self.covered.retain_mut(|covered| {
            *covered = covered.start.saturating_sub(end)..covered.end.saturating_sub(end);
            covered.start < covered.end
        });
    }
}
