//! Sessions and sign-in links for the web UI.
//!
//! Sessions are rows in the replicated state, so that every coordinator recognizes them and a
//! logout or denial ends them everywhere.

use steading_model::Timestamp;

use crate::auth::enrollment::{serial_subject, subject};
use crate::forge::rows::WebSession;
use crate::machine::effect::Rejection;
use crate::machine::limits::check_capacity;
use crate::machine::state::{ApplyContext, State};

/// The lifetimes of a sign-in link and of a session, in milliseconds.
const LINK_MS: u64 = 5 * 60_000;
pub const SESSION_MS: u64 = 12 * 3_600_000;

/// Maximum number of sessions and links per user, and in total. At the per-user limit, the entry
/// that expires first is removed.
const SESSIONS_PER_USER_MAX: usize = if cfg!(test) { 3 } else { 16 };
const SESSIONS_MAX: usize = 20_000;

impl State {
    /// The session or link whose secret has this hash. `None` if it has expired, or if its user's
    /// key has changed.
    pub fn web_session(&self, hash: &str, now: Timestamp) -> Option<&WebSession> {
        let web_session =
            self.web_sessions.get(&hash.to_owned()).filter(|it| now.max(self.now()) < it.until)?;
        let key = self.member(web_session.role, &web_session.name).map(|member| member.key);
        (key == web_session.key).then_some(web_session)
    }

    /// Creates a sign-in link. The `until` and `is_link` fields of the given row are ignored.
    pub(crate) fn create_sign_in_link(
        &mut self,
        ctx: &ApplyContext,
        hash: &String,
        web_session: WebSession,
    ) -> Result<(), Rejection> {
        if self.is_denied(&subject(web_session.role, &web_session.name)) {
            return Err(Rejection::Denied);
        }
        self.end_web_sessions(|it| it.until <= ctx.now);
        let own = self
            .web_sessions
            .iter()
            .filter(|(_, it)| (it.role, &it.name) == (web_session.role, &web_session.name));
        let own: Vec<_> = own.map(|(hash, it)| (it.until, hash.clone())).collect();
        if let Some((_, first)) = own.iter().min().filter(|_| own.len() >= SESSIONS_PER_USER_MAX) {
            self.web_sessions.set(first, None);
        }
        check_capacity("web sessions", self.web_sessions.len(), SESSIONS_MAX)?;
        self.web_sessions.put(
            hash,
            WebSession { is_link: true, until: ctx.now.plus_ms(LINK_MS), ..web_session },
        );
        Ok(())
    }

    /// Ends a session or uses up a sign-in link. If `session` is set, the link is exchanged for a
    /// session with that hash. Idempotent.
    pub(crate) fn end_web_session(
        &mut self,
        ctx: &ApplyContext,
        hash: &String,
        session: Option<&String>,
    ) -> Result<(), Rejection> {
        if let Some(session) = session.filter(|it| self.web_sessions.get(it).is_none()) {
            let link = self
                .web_session(hash, ctx.now)
                .filter(|it| it.is_link)
                .ok_or(Rejection::LinkUsed)?;
            let row =
                WebSession { is_link: false, until: ctx.now.plus_ms(SESSION_MS), ..link.clone() };
            self.web_sessions.put(session, row);
        }
        if self.web_sessions.get(hash).is_some() {
            self.web_sessions.set(hash, None);
        }
        Ok(())
    }

    /// Ends the web sessions of a member or certificate that was put on the deny list. Sessions do
    /// not record their certificate, so denying any certificate serial ends all sessions.
    pub(crate) fn end_web_sessions_of(&mut self, denied: &str) {
        let is_serial = denied.starts_with(&serial_subject(""));
        self.end_web_sessions(|it| is_serial || subject(it.role, &it.name) == denied);
    }

    pub(crate) fn end_web_sessions(&mut self, ends: impl Fn(&WebSession) -> bool) {
        let ended =
            self.web_sessions.iter().filter(|(_, it)| ends(it)).map(|(hash, _)| hash.clone());
        self.web_sessions.remove_all(ended.collect());
    }
}
