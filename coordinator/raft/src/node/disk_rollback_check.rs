//! The startup check that detects a disk that has reverted to an earlier state.
//!
//! Raft assumes that a replica never forgets a vote or an acknowledged entry. A disk cannot reveal
//! what it has lost, so a starting replica checks with its peers before it participates. The
//! protocol assumes that only one disk reverts at a time.
//!
//! 1. After starting, the replica queries the other voters, and does not vote, acknowledge entries
//!    or campaign. Each peer responds with its own term and log end, and with the latest term and
//!    committed entry that it has seen from this replica. Both were durable before this replica
//!    sent them, so having less proves data loss. The replica then records the reason, notifies its
//!    peers and stops permanently.
//! 2. The responses are sufficient once they include one member of every majority that this replica
//!    could have been part of. Those members know every entry and term in which this replica took
//!    part.
//! 3. The replica starts in the highest reported term, and grants no vote in that term, because it
//!    may already have voted. If some voter did not respond, the replica skips terms, because an
//!    unreported term may have a leader.
//! 4. Until its log is as up to date as the best reported log, the replica does not campaign, and
//!    does not vote for a candidate whose log is behind that one.
//! 5. After `PEER_TIMEOUT_TICKS`, the replica stops waiting for unreachable peers and trusts its
//!    disk. If the directory is known to be a copy, the replica waits indefinitely instead, and
//!    stops permanently if the copy lacks committed entries.
//!
//! Each response echoes the random ID of the querying process, so a late response to an earlier
//! process is ignored. The protocol reuses two message types that Raft uses only internally, so
//! release 0.1.0 drops the queries.
//!
//! One case is undetectable: a whole disk reverts while every peer that holds the lost data is
//! offline.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

use super::{ELECTION_TICKS, Node, Output, ReplicaError, TICK_MS};
use crate::membership::Membership;
use crate::storage::peer_records::{PeerRecordStore, PeerRecords, UnsavedRecords};

/// How long to wait for peers that may be offline.
const PEER_TIMEOUT_TICKS: u64 = 2_000 / TICK_MS;

/// Interval between queries to peers that have not responded.
const QUERY_TICKS: u64 = 4;

/// Interval between error logs while the replica waits for its peers.
const COMPLAIN_TICKS: u64 = 60_000 / TICK_MS;

/// Interval between repeated notices about permanently stopped replicas. The leader may have been
/// offline, or the original notice may have been lost.
const REMIND_TICKS: u64 = 5_000 / TICK_MS;

/// Maximum number of terms that are skipped when a voter did not respond.
const TERMS_SKIPPED_MAX: u64 = 1 << 16;

/// The message type of a startup query. `request_snapshot` is set if the sender's directory is a
/// copy.
///
/// With `reject`, the message is instead a notice that a replica has stopped permanently: the
/// replica in `commit_term`, or the sender if that field is 0.
pub(super) const STARTUP_QUERY: MessageType = MessageType::MsgCheckQuorum;
pub(super) const STARTUP_RESPONSE: MessageType = MessageType::MsgBeat;

/// Whether the message announces that its own sender has stopped permanently.
pub fn is_stop_notice(message: &Message) -> bool {
    message.get_msg_type() == STARTUP_QUERY && message.reject && message.commit_term == 0
}

/// The progress of this replica's startup check for a reverted disk, and the last known term and
/// log index of each peer.
#[derive(Debug, Default)]
pub(crate) struct StartupCheck {
    /// `None` for a replica that never has peers.
    recall: Option<PeerRecordStore>,
    others: PeerRecords,
    /// True if the directory was restored from a copy and has not been confirmed as complete.
    copied: bool,
    /// A peer whose startup query reported that its directory is a copy.
    other_copied: Option<u64>,
    /// `None` once the check has finished and the replica participates fully.
    returning: Option<CheckProgress>,
}

/// The term and index of a log's last entry. A greater value means a more up-to-date log.
type LogEnd = (u64, u64);

#[derive(Debug, Default)]
struct CheckProgress {
    /// The random ID of this process.
    start: u64,
    /// Ticks spent in the current phase.
    ticks: u64,
    /// The term and log end that each responding peer reported.
    heard: BTreeMap<u64, (u64, LogEnd)>,
    /// The most up-to-date log end. Set once enough peers have responded.
    best: Option<LogEnd>,
}

impl StartupCheck {
    pub(crate) fn new(recall: PeerRecordStore, others: PeerRecords, copied: bool) -> Self {
        Self { recall: Some(recall), others, copied, ..Self::default() }
    }

    /// Starts the check, and returns whether it is needed. `alone` is true if this replica is the
    /// only voter.
    pub(super) fn begin(&mut self, start: u64, alone: bool) -> bool {
        let returns = self.recall.is_some() && (!alone || self.copied);
        #[cfg(feature = "testkit")]
        let returns = returns
            && !steading_core::mutation::is_on(steading_core::mutation::Mutation::TrustOldDisks);
        self.returning = returns.then(|| CheckProgress { start, ..CheckProgress::default() });
        returns
    }

    /// Whether the check still prevents this replica from campaigning.
    pub(super) const fn is_pending(&self) -> bool {
        self.returning.is_some()
    }

    /// Whether `member` has stopped permanently.
    pub(super) fn has_stopped_permanently(&self, member: u64) -> bool {
        self.others.get(&member).is_some_and(|known| known.condemned)
    }

    /// Returns a replica, possibly `me`, that cannot vote because its directory was restored from a
    /// copy.
    pub(super) fn restored_replica(&self, me: u64) -> Option<u64> {
        if self.copied { Some(me) } else { self.other_copied }
    }

    /// Returns the peers that have stopped permanently, including peers that have since been
    /// removed.
    pub(super) fn stopped(&self) -> impl Iterator<Item = u64> {
        self.others.iter().filter(|(_, known)| known.condemned).map(|(id, _)| *id)
    }

    /// Whether this replica must refuse its vote because the candidate's log is behind the best
    /// reported log.
    pub(super) fn refuses(&self, candidate: &Message) -> bool {
        let best = self.returning.as_ref().and_then(|returning| returning.best);
        best.is_some_and(|best| (candidate.log_term, candidate.index) < best)
    }

    /// Records the term of a peer's message. The peer stored that term durably before sending.
    pub(super) fn record_term(&mut self, message: &Message) {
        self.other_copied.take_if(|other| *other == message.from);
        // Pre-vote messages carry a future term that the sender has not stored.
        let ahead = [MessageType::MsgRequestPreVote, MessageType::MsgRequestPreVoteResponse];
        if !ahead.contains(&message.get_msg_type()) {
            let known = self.others.entry(message.from).or_default();
            known.term = known.term.max(message.term);
        }
    }

    /// Returns the last known term and log index of each peer for saving, or `None` until the
    /// startup check has finished.
    pub(super) fn records_to_save(&self) -> Option<UnsavedRecords> {
        if self.is_pending() {
            return None;
        }
        let (others, copied) = (self.others.clone(), self.copied);
        Some(UnsavedRecords { recall: self.recall.clone()?, others, copied })
    }
}

impl Node {
    /// Advances the startup check by one tick. Returns true while the replica must not take part in
    /// Raft.
    pub(super) fn tick_startup_check(&mut self) -> bool {
        let Some(mut returning) = self.startup_check.returning.take() else { return false };
        returning.ticks += 1;
        let best = match returning.best {
            Some(best) => best,
            None if self.has_enough_responses(&returning) => {
                self.start_participating(&mut returning)
            }
            None => {
                self.query_peers(&returning);
                self.startup_check.returning = Some(returning);
                return true;
            }
        };
        if self.raw.raft.leader_id != INVALID_ID {
            returning.ticks = 0;
        }
        let given_up = returning.ticks > PEER_TIMEOUT_TICKS && !self.startup_check.copied;
        if self.end_of_log() >= best || given_up {
            // The restored directory is now confirmed as complete. Save that at once. Otherwise a
            // restart would still treat the directory as a copy, and would count any newer entries
            // as lost.
            if std::mem::take(&mut self.startup_check.copied) {
                self.save_peer_records();
            }
        } else {
            self.startup_check.returning = Some(returning);
        }
        false
    }

    fn has_enough_responses(&self, returning: &CheckProgress) -> bool {
        let (membership, me) = (self.membership(), self.raw.raft.id);
        let heard = |id: &u64| returning.heard.contains_key(id);
        let nobody = voters(&membership).all(|id| id == me);
        let enough = [&membership.voters, &membership.voters_outgoing]
            .into_iter()
            .all(|voters| suffices(voters, me, heard));
        let late = returning.ticks > PEER_TIMEOUT_TICKS;
        if late && self.startup_check.copied && !nobody && returning.ticks % COMPLAIN_TICKS == 1 {
            let missing: Vec<u64> =
                voters(&membership).filter(|id| *id != me && !heard(id)).collect();
            tracing::error!(
                ?missing,
                "this coordinator's data directory was restored from a copy, so it cannot vote \
                 until the listed coordinators confirm that no data is missing: start them, or \
                 remove this coordinator and rejoin with an empty data directory"
            );
        }
        (enough && !nobody) || (late && (nobody || !self.startup_check.copied))
    }

    /// Starts participating in Raft, and returns the most up-to-date log end that was reported.
    fn start_participating(&mut self, returning: &mut CheckProgress) -> LogEnd {
        let (membership, own) = (self.membership(), self.end_of_log());
        let raft = &mut self.raw.raft;
        let all = voters(&membership).all(|id| id == raft.id || returning.heard.contains_key(&id));
        let votes = voters(&membership).any(|id| id == raft.id);
        let skipped = if all || !votes { 0 } else { 1 + returning.start % TERMS_SKIPPED_MAX };
        if skipped > 0 {
            tracing::info!(
                heard = ?returning.heard.keys(),
                "this coordinator is participating in Raft although some coordinators have not \
                 responded"
            );
        }
        let heard = returning.heard.values().map(|(term, _)| *term).max().unwrap_or_default();
        let term = raft.term.max(heard) + skipped;
        if term > raft.term {
            raft.become_follower(term, INVALID_ID);
            // Derive the election timeout from this process's ID instead of drawing a new random
            // number, so that simulations are reproducible.
            let drawn = returning.start % ELECTION_TICKS as u64;
            raft.set_randomized_election_timeout(ELECTION_TICKS + drawn as usize);
        }
        if raft.vote == INVALID_ID {
            raft.vote = raft.id;
        }
        let best = returning.heard.values().map(|(_, end)| *end).fold(own, LogEnd::max);
        (returning.best, returning.ticks) = (Some(best), 0);
        best
    }

    fn query_peers(&mut self, returning: &CheckProgress) {
        if returning.ticks % QUERY_TICKS != 1 {
            return;
        }
        let me = self.raw.raft.id;
        for to in voters(&self.membership()) {
            if to != me && !returning.heard.contains_key(&to) {
                self.send_query(to, returning.start);
            }
        }
    }

    fn send_query(&mut self, to: u64, start: u64) {
        let mut question = self.new_message(STARTUP_QUERY, to);
        question.context = Bytes::copy_from_slice(&start.to_le_bytes());
        question.request_snapshot = u64::from(self.startup_check.copied);
        self.raw.raft.msgs.push(question);
    }

    /// Whether messages from `member` must be ignored. During the check, an unknown sender is also
    /// queried, because it may know more than the recorded voters.
    pub(super) fn should_ignore(&mut self, member: u64) -> bool {
        let silent =
            self.startup_check.returning.as_ref().filter(|returning| returning.best.is_none());
        let Some(returning) = silent else {
            return self.startup_check.has_stopped_permanently(member);
        };
        if !returning.heard.contains_key(&member) {
            self.send_query(member, returning.start);
        }
        true
    }

    /// Handles a peer's startup query, or a notice that a replica has stopped permanently.
    pub(super) fn handle_query(&mut self, question: Message) {
        let from = question.from;
        if question.reject {
            if question.commit_term == self.raw.raft.id {
                self.failed = Some(ReplicaError::Forgot { what: known_to_have_stopped(from) });
                return;
            }
            let from = if question.commit_term == 0 { from } else { question.commit_term };
            if self.startup_check.has_stopped_permanently(from) {
                return;
            }
            tracing::error!(
                replica = from,
                "a coordinator has stopped permanently: see its log, and remove it from the cluster"
            );
            self.startup_check.others.entry(from).or_default().condemned = true;
            self.startup_check.other_copied.take_if(|other| *other == from);
            return self.checkpoints.request_checkpoint();
        }
        if question.request_snapshot != 0 {
            self.startup_check.other_copied = Some(from);
        }
        let known = self.startup_check.others.get(&from).copied().unwrap_or_default();
        let mut answer = self.new_message(STARTUP_RESPONSE, from);
        (answer.commit_term, answer.reject_hint) = (known.term, known.index);
        answer.reject = known.condemned;
        answer.context = question.context;
        self.raw.raft.msgs.push(answer);
        self.send_stop_notices(from);
    }

    /// Periodically re-sends the notices that a replica has stopped permanently, both to the leader
    /// and to that replica. The first notice may have come from a copy of the replica while the
    /// original was suspended, so the original may still be running. Call this once per tick.
    pub(super) fn remind(&mut self) {
        if !self.ticks.is_multiple_of(REMIND_TICKS) {
            return;
        }
        let (leader, me) = (self.raw.raft.leader_id, self.raw.raft.id);
        let leader = Some(leader).filter(|id| ![INVALID_ID, me].contains(id));
        for to in self.stopped_voters().into_iter().chain(leader) {
            self.send_stop_notices(to);
        }
    }

    /// Sends `to` a notice for each permanently stopped voter, in case it missed the original
    /// notices.
    fn send_stop_notices(&mut self, to: u64) {
        for id in self.stopped_voters() {
            let mut word = self.new_message(STARTUP_QUERY, to);
            (word.reject, word.commit_term) = (true, id);
            self.raw.raft.msgs.push(word);
        }
    }

    fn stopped_voters(&self) -> Vec<u64> {
        let conf = self.raw.raft.prs().conf();
        self.startup_check.stopped().filter(|id| conf.voters().contains(*id)).collect()
    }

    /// Handles the response to a startup query, and fails the node if the response proves data
    /// loss.
    pub(super) fn handle_response(&mut self, answer: &Message) {
        let (from, term, (_, last)) = (answer.from, self.raw.raft.term, self.end_of_log());
        let Some(returning) = &mut self.startup_check.returning else { return };
        if returning.best.is_some() || answer.context[..] != returning.start.to_le_bytes() {
            return;
        }
        returning.heard.insert(from, (answer.term, (answer.log_term, answer.index)));
        let had = answer.reject_hint;
        let what = if answer.reject {
            known_to_have_stopped(from)
        } else if had > last {
            format!(
                "coordinator {from} reports that this coordinator had entry {had}, but the \
                 local log ends at entry {last}"
            )
        } else if answer.commit_term > term {
            let had = answer.commit_term;
            format!(
                "coordinator {from} saw this coordinator in term {had}, but the local disk \
                 records only term {term}"
            )
        } else if self.startup_check.copied && answer.commit > last {
            let commit = answer.commit;
            format!(
                "the data directory was restored from a copy that ends at entry {last}, but the \
                 cluster has committed entry {commit}"
            )
        } else {
            return;
        };
        self.failed = Some(ReplicaError::Forgot { what });
    }

    fn new_message(&self, kind: MessageType, to: u64) -> Message {
        let mut letter = Message::default();
        letter.set_msg_type(kind);
        (letter.from, letter.to, letter.term) = (self.raw.raft.id, to, self.raw.raft.term);
        (letter.log_term, letter.index) = self.end_of_log();
        letter.commit = self.raw.raft.raft_log.committed;
        letter
    }

    /// Returns the end of the log on disk.
    fn end_of_log(&self) -> LogEnd {
        let last = self.raw.store().last();
        (last.term, last.index)
    }

    /// On the leader, records the committed entries that each peer has acknowledged.
    pub(super) fn note_acknowledged(&mut self) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return;
        }
        for (id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            let known = self.startup_check.others.entry(*id).or_default();
            known.index = known.index.max(progress.matched.min(raft.raft_log.committed));
        }
    }

    /// Returns the first index at which `append` contradicts a locally committed entry.
    pub(super) fn conflict(&self, append: &Message) -> Option<u64> {
        let log = &self.raw.raft.raft_log;
        let before = (append.index, append.log_term);
        let all = append.entries.iter().map(|entry| (entry.index, entry.term));
        let differs = |(index, term): &(u64, u64)| {
            // The term is 0 for entries that are no longer in memory.
            let own = log.term(*index).unwrap_or_default();
            *index <= log.committed && own != 0 && own != *term
        };
        std::iter::once(before).chain(all).find(differs).map(|(index, _)| index)
    }

    /// If `error` means data loss, records that this replica must never start again, and notifies
    /// the other voters.
    pub(super) fn stop_permanently(&mut self, error: &ReplicaError, output: &mut Output) {
        let (ReplicaError::Forgot { .. } | ReplicaError::Lost { .. }) = error else { return };
        let written = self
            .startup_check
            .recall
            .as_ref()
            .map(|recall| recall.write_verdict(&error.to_string()));
        if let Some(Err(error)) = written {
            tracing::error!(%error, "cannot record that this coordinator has stopped permanently");
        }
        let me = self.raw.raft.id;
        let last_words = voters(&self.membership()).filter(|id| *id != me).map(|to| {
            let mut word = self.new_message(STARTUP_QUERY, to);
            word.reject = true;
            word
        });
        output.send_early(last_words.collect());
    }
}

fn known_to_have_stopped(by: u64) -> String {
    format!(
        "coordinator {by} reports that this coordinator, or a copy of its data directory, has \
         stopped permanently"
    )
}

/// Returns the voters of both the old and the new configuration.
fn voters(membership: &Membership) -> impl Iterator<Item = u64> + use<> {
    let mut all = [&membership.voters[..], &membership.voters_outgoing[..]].concat();
    all.sort_unstable();
    all.dedup();
    all.into_iter()
}

/// Whether the peers that responded include one member of every majority that `me` could have been
/// part of.
fn suffices(voters: &[u64], me: u64, heard: impl Fn(&u64) -> bool) -> bool {
    let others = voters.iter().filter(|id| **id != me);
    let enough = (voters.len() - voters.len() / 2).min(others.clone().count());
    others.filter(|id| heard(id)).count() >= enough
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_must_intersect_every_majority() {
        for (voters, enough) in [(1, 0), (2, 1), (3, 2), (4, 2), (5, 3), (7, 4)] {
            let all: Vec<u64> = (1..=voters).collect();
            for heard in 0..voters {
                assert_eq!(
                    suffices(&all, 1, |id| *id <= heard + 1),
                    heard >= enough,
                    "{heard} of {voters}"
                );
            }
        }
        assert!(!suffices(&[1], 2, |_| false), "who has no vote asks as well");
    }
}
