//! Decides which coordinator the agent sends its calls to. This module does no I/O.
//!
//! The choice changes on these events:
//!
//! - A coordinator announces the leader of a term. The highest term wins, because a deposed leader
//!   may claim leadership for a while. Within one term, the leader's own announcement brings the
//!   agent back even if the agent was redirected in the meantime.
//! - The current coordinator redirects to another coordinator. The agent follows the redirect.
//! - The current coordinator redirects to itself. It is about to become leader, so the agent
//!   retries soon.
//! - The current coordinator fails. The agent tries the next coordinator.
//!
//! Switches since the last successful call are counted. The count prevents a busy loop when
//! coordinators redirect to each other or are all down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Maximum number of tracked endpoints. A farm normally has three or five coordinators.
pub(super) const ENDPOINTS_MAX: usize = 16;

/// How long blob requests avoid a coordinator after its blob connection failed.
const AVOID_FOR: Duration = Duration::from_secs(10);

/// The agent's current knowledge of the coordinators and their leader.
#[derive(Debug)]
pub(super) struct LeaderTracker {
    /// Endpoints from the agent's configuration. These are never dropped.
    configured: Vec<String>,
    /// Endpoints that coordinators have reported.
    learned: Vec<String>,
    /// The endpoint that calls currently go to.
    current: String,
    /// The highest term for which a leader is known.
    term: u64,
    /// Number of switches since the last successful call.
    moves: usize,
    /// Endpoints with an open connection.
    alive: BTreeSet<String>,
    /// The connected endpoint that announced itself as the leader of this term. Other coordinators
    /// may refer to the leader by an address that this agent cannot reach.
    confirmed_leader: Option<String>,
    /// Endpoints to avoid for blob requests, each with the time until which it is avoided.
    avoided_until: BTreeMap<String, Instant>,
}

impl LeaderTracker {
    /// Creates a tracker that starts with the first endpoint.
    pub(super) fn new(endpoints: Vec<String>) -> Self {
        let mut given: Vec<String> = Vec::new();
        for endpoint in endpoints {
            if !given.contains(&endpoint) && given.len() < ENDPOINTS_MAX {
                given.push(endpoint);
            }
        }
        let current = given.first().cloned().unwrap_or_default();
        Self {
            configured: given,
            learned: Vec::new(),
            current,
            term: 0,
            moves: 0,
            alive: BTreeSet::new(),
            confirmed_leader: None,
            avoided_until: BTreeMap::new(),
        }
    }

    pub(super) fn current(&self) -> &str {
        &self.current
    }

    /// Returns the configured and the discovered endpoints.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = &String> {
        self.configured.iter().chain(&self.learned)
    }

    pub(super) fn knows(&self, endpoint: &str) -> bool {
        self.endpoints().any(|known| known == endpoint)
    }

    pub(super) fn any_connected(&self) -> bool {
        self.endpoints().any(|it| self.alive.contains(it))
    }

    /// Selects a connected endpoint for blob requests, deterministically from `number`. Falls back
    /// to the current endpoint.
    pub(super) fn any(&self, number: u64, now: Instant) -> &str {
        let serves = |it: &&String| self.avoided_until.get(*it).is_none_or(|until| *until <= now);
        let alive: Vec<&String> = self
            .endpoints()
            .filter(|endpoint| self.alive.contains(*endpoint))
            .filter(serves)
            .collect();
        match alive.len() {
            0 => &self.current,
            count => alive[(number % count as u64) as usize],
        }
    }

    /// Avoids `endpoint` for blob requests for a while. Its session connection may still work.
    pub(super) fn avoid_for_blobs(&mut self, endpoint: &str, now: Instant) {
        self.avoided_until.retain(|_, until| *until > now);
        self.avoided_until.insert(endpoint.to_owned(), now + AVOID_FOR);
    }

    /// Replaces the discovered endpoints with `endpoints`. An empty list is ignored, because it
    /// means that the sender does not know the members yet.
    pub(super) fn learn(&mut self, endpoints: &[String]) {
        if endpoints.iter().all(String::is_empty) {
            return;
        }
        let room = ENDPOINTS_MAX - self.configured.len();
        let new = endpoints.iter().filter(|endpoint| !endpoint.is_empty());
        let new = new.filter(|endpoint| !self.configured.contains(endpoint)).take(room);
        let mut learned: Vec<String> = new.cloned().collect();
        // Keep the current endpoint until it redirects the agent.
        let stays = self.learned.contains(&self.current) && !learned.contains(&self.current);
        if stays && learned.len() < room {
            learned.push(self.current.clone());
        }
        self.learned = learned;
        if !self.knows(&self.current.clone()) {
            self.next();
        }
    }

    pub(super) fn connected(&mut self, endpoint: &str, connected: bool) {
        if !connected {
            self.alive.remove(endpoint);
            self.confirmed_leader.take_if(|here| here == endpoint);
        } else if self.knows(endpoint) {
            self.alive.insert(endpoint.to_owned());
        }
    }

    /// Records a report that `leader` leads `term`. Returns true if the current endpoint changed.
    pub(super) fn led_by(&mut self, term: u64, leader: &str) -> bool {
        if term <= self.term || leader.is_empty() {
            return false;
        }
        self.term = term;
        self.confirmed_leader = None;
        // Reset the switch count. A switch caused by an announcement needs a higher term, so such
        // switches cannot loop.
        self.moves = 0;
        self.switch_to(leader)
    }

    /// Records that `leader` announced its own leadership of `term`, and is therefore ready for
    /// calls.
    ///
    /// Returns true if callers should retry immediately. That applies even if the endpoint did not
    /// change, because the leader may have rejected an earlier call before it was ready.
    pub(super) fn leads(&mut self, term: u64, leader: &str) -> bool {
        let is_news = term >= self.term;
        if !self.led_by(term, leader) && is_news {
            self.switch_to(leader);
        }
        if is_news {
            self.confirmed_leader = Some(leader.to_owned());
        }
        is_news
    }

    /// Records that `endpoint` rejected a call because it is not the leader. `leader` is its hint,
    /// if it sent one. Returns true if callers should retry immediately.
    pub(super) fn redirected(&mut self, endpoint: &str, leader: Option<&str>) -> bool {
        if endpoint != self.current {
            return false;
        }
        match leader {
            Some(leader) if leader != endpoint => {
                let moved = self.switch_to(leader);
                moved && self.count_move()
            }
            // The coordinator is about to become leader. Counting this as a switch limits how long
            // the agent waits for it.
            Some(_) if self.count_move() => false,
            _ => self.failed(endpoint),
        }
    }

    /// Records that the connection to `endpoint` failed. Returns true if callers should retry
    /// immediately.
    pub(super) fn failed(&mut self, endpoint: &str) -> bool {
        self.alive.remove(endpoint);
        if endpoint != self.current {
            return false;
        }
        let before = self.current.clone();
        match self.confirmed_leader.clone().filter(|here| here != endpoint && self.knows(here)) {
            Some(here) => self.current = here,
            None => self.next(),
        }
        self.current != before && self.count_move()
    }

    /// Records a successful call to `endpoint`.
    pub(super) fn answered(&mut self, endpoint: &str) {
        if endpoint == self.current {
            self.moves = 0;
        }
    }

    /// Counts a switch of coordinator. Returns true if the retry needs no backoff, which holds for
    /// up to two switches per endpoint: one attempt and one redirect.
    fn count_move(&mut self) -> bool {
        self.moves += 1;
        self.moves < 2 * self.endpoints().count()
    }

    fn switch_to(&mut self, endpoint: &str) -> bool {
        if !self.knows(endpoint) {
            if self.configured.len() + self.learned.len() >= ENDPOINTS_MAX {
                return false;
            }
            self.learned.push(endpoint.to_owned());
        }
        let moved = self.current != endpoint;
        self.current = endpoint.to_owned();
        moved
    }

    /// Switches to the next endpoint in round-robin order, preferring connected endpoints.
    fn next(&mut self) {
        let all: Vec<String> = self.endpoints().cloned().collect();
        let place = all.iter().position(|endpoint| *endpoint == self.current);
        let behind = place.map_or(0, |place| place + 1);
        let line: Vec<&String> = all.iter().cycle().skip(behind).take(all.len()).collect();
        let others = || line.iter().filter(|endpoint| ***endpoint != self.current);
        let alive = others().find(|endpoint| self.alive.contains(**endpoint));
        if let Some(next) = alive.or_else(|| others().next()) {
            self.current = (**next).clone();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn avoided_coordinator_serves_blobs_again_after_a_delay() {
        let (mut book, now) = (LeaderTracker::new(vec!["a".into(), "b".into()]), Instant::now());
        book.connected("a", true);
        book.connected("b", true);
        book.avoid_for_blobs("b", now);
        assert_eq!([now, now + AVOID_FOR].map(|at| book.any(1, at)), ["a", "b"]);
    }

    #[test]
    fn a_larger_term_counts_and_a_smaller_one_does_not() {
        check(
            "a,b,c",
            &[
                ("led 5 b", "b at once"),
                // A deposed leader that still claims leadership.
                ("led 4 a", "b"),
                ("led 6 c", "c at once"),
                ("led 6 b", "c"),
                ("led 7 ?", "c"),
                ("led 7 c", "c"),
            ],
        );
    }

    #[test]
    fn leaders_own_announcement_overrides_redirects() {
        check(
            "a,b,c",
            &[
                // A follower announces the new leader before that leader serves calls.
                ("led 5 b", "b at once"),
                ("sent b b", "b"),
                ("leads 5 b", "b at once"),
                ("answered b", "b"),
                // The leader is briefly unreachable, and the next coordinator has been stopped.
                ("failed b", "c at once"),
                ("sent c a", "a at once"),
                ("leads 4 c", "a"),
                ("leads 5 b", "b at once"),
            ],
        );
        // A coordinator that keeps redirecting to itself but never becomes leader.
        let early = [("sent a a", "a"), ("sent a a", "a"), ("sent a a", "a")];
        check("a,b", &[&early[..], &[("sent a a", "b")]].concat());
    }

    #[test]
    fn follows_redirects_and_skips_failed_coordinators() {
        check(
            "a,b,c",
            &[
                ("sent a c", "c at once"),
                // A redirect from a coordinator that is not current is ignored.
                ("sent a b", "c"),
                ("answered c", "c"),
                ("failed c", "a at once"),
                ("failed c", "a"),
                ("sent a ?", "b at once"),
            ],
        );
    }

    #[test]
    fn replicas_that_send_the_agent_to_each_other_do_not_keep_it_spinning() {
        check(
            "a,b",
            &[
                ("sent a b", "b at once"),
                ("sent b a", "a at once"),
                ("sent a b", "b at once"),
                ("sent b a", "a"),
                ("sent a b", "b"),
                ("answered b", "b"),
                ("sent b a", "a at once"),
            ],
        );
        check("a", &[("failed a", "a"), ("sent a ?", "a")]);
    }

    #[test]
    fn a_leader_that_others_know_by_another_name_is_found_again() {
        check(
            "a,b,c",
            &[
                ("up c", "a"),
                ("leads 5 b", "b at once"),
                ("failed b", "c at once"),
                ("sent c other-b", "other-b at once"),
                ("failed other-b", "b at once"),
                // `b` has lost its leadership.
                ("failed b", "c at once"),
                ("led 6 other-a", "other-a at once"),
                ("failed other-a", "c at once"),
            ],
        );
    }

    #[test]
    fn connected_coordinators_are_tried_first() {
        check("a,b,c", &[("up c", "a"), ("failed a", "c at once"), ("failed c", "a at once")]);
    }

    #[test]
    fn discovered_endpoints_extend_configured_ones_and_can_be_dropped() {
        check(
            "a",
            &[
                ("learn b,c", "a"),
                ("failed a", "b at once"),
                // The current endpoint is kept.
                ("learn c", "b"),
                ("failed b", "a at once"),
                ("learn c", "a"),
                ("failed a", "c at once"),
                ("led 1 new", "new at once"),
                ("learn ", "new"),
                ("learn c", "new"),
                ("failed new", "a at once"),
            ],
        );
        let mut book = LeaderTracker::new(vec!["a".to_owned()]);
        let many: Vec<String> = (0..100).map(|number| format!("e{number}")).collect();
        book.learn(&many);
        assert_eq!(book.endpoints().count(), ENDPOINTS_MAX);
        assert!(!book.led_by(1, "one too many"));
    }

    /// Replays events. After each event, checks the current endpoint and whether an immediate retry
    /// is signalled.
    fn check(given: &str, story: &[(&str, &str)]) {
        let mut book = LeaderTracker::new(given.split(',').map(str::to_owned).collect());
        for (heard, want) in story {
            let words: Vec<&str> = heard.split(' ').collect();
            let at_once = match words[..] {
                ["led", term, leader] => {
                    book.led_by(term.parse().unwrap(), leader.trim_matches('?'))
                }
                ["leads", term, leader] => book.leads(term.parse().unwrap(), leader),
                ["sent", from, leader] => book.redirected(from, (leader != "?").then_some(leader)),
                ["failed", endpoint] => book.failed(endpoint),
                ["up", endpoint] => {
                    book.connected(endpoint, true);
                    false
                }
                ["answered", endpoint] => {
                    book.answered(endpoint);
                    false
                }
                ["learn", endpoints] => {
                    let endpoints: Vec<String> = endpoints.split(',').map(str::to_owned).collect();
                    book.learn(&endpoints);
                    false
                }
                _ => panic!("`{heard}` is not heard"),
            };
            let got = match at_once {
                true => format!("{} at once", book.current()),
                false => book.current().to_owned(),
            };
            assert_eq!(got, *want, "after `{heard}`");
        }
    }
}
