//! Sessions and sign-in links for the web UI.
//!
//! Sessions are rows in the replicated state, so that every coordinator recognizes them and a
//! logout or denial ends them everywhere.

use steading_model::Timestamp;

use crate::effect::Rejection;
use crate::forges::Visit;
use crate::identity::{serial_subject, subject};
use crate::level::LEVEL_FIFTH;
use crate::limits::one_more;
use crate::state::{State, Turn};

/// The lifetimes of a sign-in link and of a session, in milliseconds.
const LINK_MS: u64 = 5 * 60_000;
pub const SESSION_MS: u64 = 12 * 3_600_000;

/// Maximum number of sessions and links per user, and in total. At the per-user limit, the entry
/// that expires first is removed.
const VISITS_OF_ONE_MAX: usize = if cfg!(test) { 3 } else { 16 };
const VISITS_MAX: usize = 20_000;

impl State {
    /// The session or link whose secret has this hash. `None` if it has expired, or if its user's
    /// key has changed.
    pub fn visit(&self, hash: &str, now: Timestamp) -> Option<&Visit> {
        let visit =
            self.visits.get(&hash.to_owned()).filter(|it| now.max(self.now()) < it.until)?;
        let key = self.member(visit.role, &visit.name).map(|member| member.key);
        (key == visit.key).then_some(visit)
    }

    /// Creates a sign-in link. The `until` and `is_link` fields of the given row are ignored.
    pub(crate) fn invite(
        &mut self,
        turn: &Turn,
        hash: &String,
        visit: Visit,
    ) -> Result<(), Rejection> {
        self.check_level(LEVEL_FIFTH)?;
        if self.is_denied(&subject(visit.role, &visit.name)) {
            return Err(Rejection::Denied);
        }
        self.end_visits(|it| it.until <= turn.now);
        let own =
            self.visits.iter().filter(|(_, it)| (it.role, &it.name) == (visit.role, &visit.name));
        let own: Vec<_> = own.map(|(hash, it)| (it.until, hash.clone())).collect();
        if let Some((_, first)) = own.iter().min().filter(|_| own.len() >= VISITS_OF_ONE_MAX) {
            self.visits.set(first, None);
        }
        one_more("web sessions", self.visits.len(), VISITS_MAX)?;
        self.visits.put(hash, Visit { is_link: true, until: turn.now.plus_ms(LINK_MS), ..visit });
        Ok(())
    }

    /// Ends a session or uses up a sign-in link. If `session` is set, the link is exchanged for a
    /// session with that hash. Idempotent.
    pub(crate) fn end_visit(
        &mut self,
        turn: &Turn,
        hash: &String,
        session: Option<&String>,
    ) -> Result<(), Rejection> {
        self.check_level(LEVEL_FIFTH)?;
        if let Some(session) = session.filter(|it| self.visits.get(it).is_none()) {
            let link =
                self.visit(hash, turn.now).filter(|it| it.is_link).ok_or(Rejection::LinkUsed)?;
            let row = Visit { is_link: false, until: turn.now.plus_ms(SESSION_MS), ..link.clone() };
            self.visits.put(session, row);
        }
        if self.visits.get(hash).is_some() {
            self.visits.set(hash, None);
        }
        Ok(())
    }

    /// Ends the sessions of a denied subject. Sessions do not record their certificate, so denying
    /// a certificate serial ends all sessions.
    pub(crate) fn end_visits_of(&mut self, denied: &str) {
        let is_serial = denied.starts_with(&serial_subject(""));
        self.end_visits(|it| is_serial || subject(it.role, &it.name) == denied);
    }

    pub(crate) fn end_visits(&mut self, ends: impl Fn(&Visit) -> bool) {
        let ended = self.visits.iter().filter(|(_, it)| ends(it)).map(|(hash, _)| hash.clone());
        self.visits.remove_all(ended.collect());
    }
}
