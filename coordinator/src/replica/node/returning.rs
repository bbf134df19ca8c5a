//! A member that starts hears the others before it speaks: its disk may have gone back to an
//! earlier state, and what a disk has forgotten it cannot say itself.
//!
//! The protocol, to be attacked. One disk at a time goes back, whatever else happens.
//!
//! 1. After a start it asks the other voters, and neither votes, acknowledges nor stands for
//!    election. Each answers with its term, the end of its log, and what it knows that the
//!    asker had: terms in which it spoke, committed entries that it acknowledged. Both were
//!    durable there before they were said, so that an asker that has less has lost it. It
//!    writes its verdict down, tells the others, and stops for good.
//! 2. It has heard enough once that is one of every majority that it can have been part of:
//!    one of them has every entry, and knows every term, in which it took part.
//! 3. It begins in the latest term of all, in which it gives nobody its vote, for it may have
//!    done so before. Where somebody did not answer terms are skipped: one that nobody else
//!    knows of may have a leader.
//! 4. Until its log is as good as the best that it heard of, it helps nobody to lead whose log
//!    is worse than that, and does not stand itself.
//! 5. Who is gone is not waited for longer than [`PATIENCE_TICKS`]: then its disk is believed.
//!    Not so where the directory is known to be a copy: then the group waits for those who
//!    can tell, and one that lags behind what is committed has lost its place.
//!
//! An answer names the start that asked, so that a late one tells nothing of another life.
//! Versions that know nothing of this drop the question: both kinds of messages are Raft's own
//! signals to itself, which it never sends. What cannot be known: a disk that goes back as a
//! whole, while all who have what it lost are away, looks like one that did not.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

use super::super::membership::Membership;
use super::super::recall::{Others, Recall, Remembered};
use super::{ELECTION_TICKS, Node, Output, ReplicaError, TICK_MS};

/// How long others are waited for who may be gone, ticks.
const PATIENCE_TICKS: u64 = 2_000 / TICK_MS;

/// Ticks between two questions to those who did not answer.
const ASK_TICKS: u64 = 4;

/// Ticks between two complaints of one that waits.
const COMPLAIN_TICKS: u64 = 60_000 / TICK_MS;

/// Ticks after which it is told again who has stopped for good: a leader may have been away, and
/// what was said may have been lost.
const REMIND_TICKS: u64 = 5_000 / TICK_MS;

/// Most terms that are skipped where somebody did not answer.
const TERMS_SKIPPED_MAX: u64 = 1 << 16;

/// A question; with `request_snapshot` of one whose directory was put back, with `reject` the
/// last word of a member that stops for good, told on where `commit_term` names it.
pub(super) const ASK: MessageType = MessageType::MsgCheckQuorum;
pub(super) const ANSWER: MessageType = MessageType::MsgBeat;

/// Whether the message says that its sender has stopped for good, and not another one.
pub(crate) fn is_last_word(message: &Message) -> bool {
    message.get_msg_type() == ASK && message.reject && message.commit_term == 0
}

/// What is remembered of the others, and what was found out since the start.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// None for a replica that never has others.
    recall: Option<Recall>,
    others: Others,
    /// The directory was put back, and it is not known yet whether anything is missing.
    copied: bool,
    /// Another one that said so of itself when it asked.
    other_copied: Option<u64>,
    /// None once it takes part like everybody.
    returning: Option<Returning>,
}

/// Term and index of the end of a log: the greater one is the better log.
type End = (u64, u64);

#[derive(Debug, Default)]
struct Returning {
    /// Names this start.
    start: u64,
    /// Ticks of this stage.
    ticks: u64,
    /// By member: its term, and its log.
    heard: BTreeMap<u64, (u64, End)>,
    /// The best log of all, once enough was heard.
    best: Option<End>,
}

impl Memory {
    pub(crate) fn new(recall: Recall, others: Others, copied: bool) -> Self {
        Self { recall: Some(recall), others, copied, ..Self::default() }
    }

    /// Begins a life: `alone` without anybody to ask.
    pub(super) fn begin(&mut self, start: u64, alone: bool) -> bool {
        let returns = self.recall.is_some() && (!alone || self.copied);
        #[cfg(feature = "testkit")]
        let returns = returns
            && !steading_core::mutation::is_on(steading_core::mutation::Mutation::TrustOldDisks);
        self.returning = returns.then(|| Returning { start, ..Returning::default() });
        returns
    }

    /// Whether it must not stand for election yet.
    pub(super) const fn holds_back(&self) -> bool {
        self.returning.is_some()
    }

    /// Whether the member has stopped for good.
    pub(super) fn is_condemned(&self, member: u64) -> bool {
        self.others.get(&member).is_some_and(|known| known.condemned)
    }

    /// Who does not vote because its directory was put back, as far as `me` knows.
    pub(super) fn put_back(&self, me: u64) -> Option<u64> {
        if self.copied { Some(me) } else { self.other_copied }
    }

    /// Others that have stopped for good, also those that were removed since.
    pub(super) fn stopped(&self) -> impl Iterator<Item = u64> {
        self.others.iter().filter(|(_, known)| known.condemned).map(|(id, _)| *id)
    }

    /// Whether it must not help this candidate.
    pub(super) fn refuses(&self, candidate: &Message) -> bool {
        let best = self.returning.as_ref().and_then(|returning| returning.best);
        best.is_some_and(|best| (candidate.log_term, candidate.index) < best)
    }

    /// A member said something in this term, which its disk knows of.
    pub(super) fn heard(&mut self, message: &Message) {
        self.other_copied.take_if(|other| *other == message.from);
        // These speak of a term that is not there yet.
        let ahead = [MessageType::MsgRequestPreVote, MessageType::MsgRequestPreVoteResponse];
        if !ahead.contains(&message.get_msg_type()) {
            let known = self.others.entry(message.from).or_default();
            known.term = known.term.max(message.term);
        }
    }

    /// For the disk, once it takes part.
    pub(super) fn remembered(&self) -> Option<Remembered> {
        if self.holds_back() {
            return None;
        }
        let (others, copied) = (self.others.clone(), self.copied);
        Some(Remembered { recall: self.recall.clone()?, others, copied })
    }
}

impl Node {
    /// One tick of a member that started. Whether nothing else is to happen yet.
    pub(super) fn listen(&mut self) -> bool {
        let Some(mut returning) = self.memory.returning.take() else { return false };
        returning.ticks += 1;
        let best = match returning.best {
            Some(best) => best,
            None if self.has_heard_enough(&returning) => self.speak(&mut returning),
            None => {
                self.ask(&returning);
                self.memory.returning = Some(returning);
                return true;
            }
        };
        if self.raw.raft.leader_id != INVALID_ID {
            returning.ticks = 0;
        }
        let given_up = returning.ticks > PATIENCE_TICKS && !self.memory.copied;
        if self.end_of_log() >= best || given_up {
            // At once: whatever comes now is not to be taken for missing.
            if std::mem::take(&mut self.memory.copied) {
                self.remember();
            }
        } else {
            self.memory.returning = Some(returning);
        }
        false
    }

    fn has_heard_enough(&self, returning: &Returning) -> bool {
        let (membership, me) = (self.membership(), self.raw.raft.id);
        let heard = |id: &u64| returning.heard.contains_key(id);
        let nobody = voters(&membership).all(|id| id == me);
        let enough = [&membership.voters, &membership.voters_outgoing]
            .into_iter()
            .all(|voters| suffices(voters, me, heard));
        let late = returning.ticks > PATIENCE_TICKS;
        if late && self.memory.copied && !nobody && returning.ticks % COMPLAIN_TICKS == 1 {
            let missing: Vec<u64> =
                voters(&membership).filter(|id| *id != me && !heard(id)).collect();
            tracing::error!(
                ?missing,
                "this coordinator's data directory was restored from a copy, so it cannot vote \
                 until the listed coordinators confirm that no data is missing: start them, or \
                 remove this coordinator and rejoin with an empty data directory"
            );
        }
        (enough && !nobody) || (late && (nobody || !self.memory.copied))
    }

    /// Begins to take part. The best log that it heard of.
    fn speak(&mut self, returning: &mut Returning) -> End {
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
            // Drawn from what is known already, so that a simulation can repeat it.
            let drawn = returning.start % ELECTION_TICKS as u64;
            raft.set_randomized_election_timeout(ELECTION_TICKS + drawn as usize);
        }
        if raft.vote == INVALID_ID {
            raft.vote = raft.id;
        }
        let best = returning.heard.values().map(|(_, end)| *end).fold(own, End::max);
        (returning.best, returning.ticks) = (Some(best), 0);
        best
    }

    fn ask(&mut self, returning: &Returning) {
        if returning.ticks % ASK_TICKS != 1 {
            return;
        }
        let me = self.raw.raft.id;
        for to in voters(&self.membership()) {
            if to != me && !returning.heard.contains_key(&to) {
                self.question(to, returning.start);
            }
        }
    }

    fn question(&mut self, to: u64, start: u64) {
        let mut question = self.letter(ASK, to);
        question.context = Bytes::copy_from_slice(&start.to_le_bytes());
        question.request_snapshot = u64::from(self.memory.copied);
        self.raw.raft.msgs.push(question);
    }

    /// Whether what this member says is not heard. Who speaks to one that only listens may know
    /// more than those that it remembers.
    pub(super) fn is_deaf_to(&mut self, member: u64) -> bool {
        let silent = self.memory.returning.as_ref().filter(|returning| returning.best.is_none());
        let Some(returning) = silent else { return self.memory.is_condemned(member) };
        if !returning.heard.contains_key(&member) {
            self.question(member, returning.start);
        }
        true
    }

    /// Another member started and asks, or says that it stops for good.
    pub(super) fn asked(&mut self, question: Message) {
        let from = question.from;
        if question.reject {
            if question.commit_term == self.raw.raft.id {
                self.failed = Some(ReplicaError::Forgot { what: known_to_have_stopped(from) });
                return;
            }
            let from = if question.commit_term == 0 { from } else { question.commit_term };
            if self.memory.is_condemned(from) {
                return;
            }
            tracing::error!(
                replica = from,
                "a coordinator has stopped permanently: see its log, and remove it from the cluster"
            );
            self.memory.others.entry(from).or_default().condemned = true;
            self.memory.other_copied.take_if(|other| *other == from);
            return self.keeping.hurry();
        }
        if question.request_snapshot != 0 {
            self.memory.other_copied = Some(from);
        }
        let known = self.memory.others.get(&from).copied().unwrap_or_default();
        let mut answer = self.letter(ANSWER, from);
        (answer.commit_term, answer.reject_hint) = (known.term, known.index);
        answer.reject = known.condemned;
        answer.context = question.context;
        self.raw.raft.msgs.push(answer);
        self.tell_of_stopped(from);
    }

    /// Reminds the leader from time to time, and those whom it is about: the last word may have been that of a copy,
    /// whose original stood still and runs on unheard. Asked once a tick.
    pub(super) fn remind(&mut self) {
        if !self.ticks.is_multiple_of(REMIND_TICKS) {
            return;
        }
        let (leader, me) = (self.raw.raft.leader_id, self.raw.raft.id);
        let leader = Some(leader).filter(|id| ![INVALID_ID, me].contains(id));
        for to in self.stopped_voters().into_iter().chain(leader) {
            self.tell_of_stopped(to);
        }
    }

    /// Who was away did not hear the last words of others.
    fn tell_of_stopped(&mut self, to: u64) {
        for id in self.stopped_voters() {
            let mut word = self.letter(ASK, to);
            (word.reject, word.commit_term) = (true, id);
            self.raw.raft.msgs.push(word);
        }
    }

    fn stopped_voters(&self) -> Vec<u64> {
        let conf = self.raw.raft.prs().conf();
        self.memory.stopped().filter(|id| conf.voters().contains(*id)).collect()
    }

    /// Another member says what it has, and what this one had.
    pub(super) fn answered(&mut self, answer: &Message) {
        let (from, term, (_, last)) = (answer.from, self.raw.raft.term, self.end_of_log());
        let Some(returning) = &mut self.memory.returning else { return };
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
        } else if self.memory.copied && answer.commit > last {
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

    fn letter(&self, kind: MessageType, to: u64) -> Message {
        let mut letter = Message::default();
        letter.set_msg_type(kind);
        (letter.from, letter.to, letter.term) = (self.raw.raft.id, to, self.raw.raft.term);
        (letter.log_term, letter.index) = self.end_of_log();
        letter.commit = self.raw.raft.raft_log.committed;
        letter
    }

    /// Of what is on the disk.
    fn end_of_log(&self) -> End {
        let last = self.raw.store().last();
        (last.term, last.index)
    }

    /// A leader knows what the others acknowledged.
    pub(super) fn note_acknowledged(&mut self) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return;
        }
        for (id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            let known = self.memory.others.entry(*id).or_default();
            known.index = known.index.max(progress.matched.min(raft.raft_log.committed));
        }
    }

    /// Where the leader's log has something else than what is committed here.
    pub(super) fn conflict(&self, append: &Message) -> Option<u64> {
        let log = &self.raw.raft.raft_log;
        let before = (append.index, append.log_term);
        let all = append.entries.iter().map(|entry| (entry.index, entry.term));
        let differs = |(index, term): &(u64, u64)| {
            // Zero for what is in memory no more.
            let own = log.term(*index).unwrap_or_default();
            *index <= log.committed && own != 0 && own != *term
        };
        std::iter::once(before).chain(all).find(differs).map(|(index, _)| index)
    }

    /// Writes down that it must never go on, where that is so, and tells the others.
    pub(super) fn condemn(&mut self, error: &ReplicaError, output: &mut Output) {
        let (ReplicaError::Forgot { .. } | ReplicaError::Lost { .. }) = error else { return };
        let written = self.memory.recall.as_ref().map(|recall| recall.condemn(&error.to_string()));
        if let Some(Err(error)) = written {
            tracing::error!(%error, "cannot record that this coordinator has stopped permanently");
        }
        let me = self.raw.raft.id;
        let last_words = voters(&self.membership()).filter(|id| *id != me).map(|to| {
            let mut word = self.letter(ASK, to);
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

/// Everybody who has a vote in either configuration.
fn voters(membership: &Membership) -> impl Iterator<Item = u64> + use<> {
    let mut all = [&membership.voters[..], &membership.voters_outgoing[..]].concat();
    all.sort_unstable();
    all.dedup();
    all.into_iter()
}

/// Whether those who were heard are at least one of every majority that `me` can have been in.
fn suffices(voters: &[u64], me: u64, heard: impl Fn(&u64) -> bool) -> bool {
    let others = voters.iter().filter(|id| **id != me);
    let enough = (voters.len() - voters.len() / 2).min(others.clone().count());
    others.filter(|id| heard(id)).count() >= enough
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enough_is_one_of_every_majority() {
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
