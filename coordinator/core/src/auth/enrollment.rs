//! Manages membership of the farm: the coordinators' CAs, join tokens, enrolled members and the
//! deny list.
//!
//! Redeeming a token is idempotent per key. A repeated request gets the same response and consumes
//! no further use, so a joiner can safely retry.
//!
//! A member's name is reserved for its key until the key's certificate expires, plus a renewal
//! grace period for members other than agents. During that time, only a join token that was created
//! for that name can reassign it. A name that has been granted project permissions never becomes
//! free.

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::codec::Encode as _;
use steading_model::limits::{
    AUTHORITY_BYTES_MAX, CERTIFICATE_MS, NAME_BYTES_MAX, RENEWAL_GRACE_MS, TOKEN_MS_MAX,
    TOKEN_USES_MAX, truncate_utf8,
};
use steading_model::{Principal, Role, SpiffeId, Timestamp};

use crate::auth::enrollment_rows::{Authority, Denial, EnrolledMember, Token};
use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::{Effect, Rejection};
use crate::machine::limits::{
    AUTHORITIES_MAX, DENIED_MAX, MEMBERS_MAX, TOKENS_MAX, at_most, check_capacity,
};
use crate::machine::proposal::NewToken;
use crate::machine::state::{ApplyContext, State};

/// Maximum length of a join token's ID, in bytes.
const TOKEN_ID_BYTES_MAX: usize = 32;
/// Maximum length of a denial's reason, in bytes. Longer reasons are truncated.
const REASON_BYTES_MAX: usize = 200;

/// The denial reason that is stored for a removed agent.
pub const REMOVED: &str = "the agent was removed";

/// Returns `ROLE/ID`, which identifies a member of the farm.
pub fn subject(role: Role, id: &str) -> String {
    format!("{role}/{id}")
}

/// Returns `serial/HEX`, which identifies one certificate.
pub fn serial_subject(serial: &str) -> String {
    format!("serial/{serial}")
}

impl State {
    /// All coordinator CAs, including retired ones, sorted by storage ID.
    pub fn authorities(&self) -> impl Iterator<Item = &Authority> {
        self.authorities.iter().map(|(_, row)| row.as_ref())
    }

    pub fn authority(&self, storage_id: &str) -> Option<&Authority> {
        self.authorities.get(&storage_id.to_owned()).map(Arc::as_ref)
    }

    /// Whether certificates signed by this CA are trusted at `now`.
    pub fn is_trust_anchor(&self, authority: &Authority, now: Timestamp) -> bool {
        let lasts = authority.retired == Timestamp::default()
            || now < authority.retired.plus_ms(CERTIFICATE_MS);
        lasts && !self.is_denied(&subject(Role::Coordinator, &authority.storage_id))
    }

    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.iter().map(|(_, row)| row.as_ref())
    }

    pub fn token(&self, id: &str) -> Option<&Token> {
        self.tokens.get(&id.to_owned()).map(Arc::as_ref)
    }

    pub fn member(&self, role: Role, id: &str) -> Option<&EnrolledMember> {
        self.members.get(&subject(role, id)).map(Arc::as_ref)
    }

    /// The names of the clients that have joined.
    pub fn clients(&self) -> impl Iterator<Item = &str> {
        let prefix = subject(Role::Client, "");
        self.members.iter().filter_map(move |(who, _)| who.strip_prefix(&prefix))
    }

    /// Whether the subject is on the deny list. See [`subject`] and [`serial_subject`].
    pub fn is_denied(&self, subject: &str) -> bool {
        self.denial(subject).is_some()
    }

    /// The subject's entry in the deny list, if any.
    pub fn denial(&self, subject: &str) -> Option<&Denial> {
        self.denied.get(&subject.to_owned()).map(Arc::as_ref)
    }

    pub fn denials(&self) -> impl Iterator<Item = (&String, &Denial)> {
        self.denied.iter().map(|(subject, row)| (subject, row.as_ref()))
    }

    pub(crate) fn create_token(
        &mut self,
        ctx: &ApplyContext,
        token: NewToken,
    ) -> Result<(), Rejection> {
        at_most("length of the join token id", token.id.len(), TOKEN_ID_BYTES_MAX)?;
        at_most("length of the pool name", token.pool.len(), NAME_BYTES_MAX)?;
        at_most("number of uses of the join token", token.uses as usize, TOKEN_USES_MAX as usize)?;
        at_most(
            "lifetime of the join token in milliseconds",
            token.ttl_ms as usize,
            TOKEN_MS_MAX as usize,
        )?;
        if !token.name.is_empty() {
            check_name(token.role, &token.name)?;
        }
        if let Some(known) = self.token(&token.id) {
            // A duplicate proposal is accepted without changes.
            return if known.definition == token { Ok(()) } else { Err(Rejection::TokenDiffers) };
        }
        // Keep expired tokens for a while, so that a late joiner gets "expired" instead of "not
        // found".
        let may_stay = self.is_at(LEVEL_0_2) && self.tokens.len() < TOKENS_MAX;
        let stays_ms = if may_stay { TOKEN_MS_MAX } else { 0 };
        let over = self.tokens().filter(|known| known.expires.plus_ms(stays_ms) <= ctx.now);
        self.tokens.remove_all(over.map(|known| known.definition.id.clone()).collect());
        let tokens = self.tokens.len();
        check_capacity("tokens", tokens, TOKENS_MAX)?;
        let row = Token {
            created: ctx.now,
            expires: ctx.now.plus_ms(token.ttl_ms),
            redeemed: BTreeMap::new(),
            definition: token,
        };
        self.tokens.put(&row.definition.id.clone(), row);
        Ok(())
    }

    pub(crate) fn revoke_token(&mut self, id: &str) -> Result<(), Rejection> {
        self.token(id).ok_or(Rejection::TokenUnknown)?;
        self.tokens.set(&id.to_owned(), None);
        Ok(())
    }

    pub(crate) fn redeem_token(
        &mut self,
        ctx: &mut ApplyContext,
        id: &str,
        secret: [u8; 32],
        key: [u8; 32],
        name: String,
    ) -> Result<(), Rejection> {
        let token =
            self.token(id).filter(|token| constant_time_eq(&token.definition.secret, &secret));
        let mut token = token.ok_or(Rejection::TokenUnknown)?.clone();
        if token.expires <= ctx.now {
            return Err(Rejection::TokenExpired);
        }
        let bound = !token.definition.name.is_empty();
        let name = if name.is_empty() { token.definition.name.clone() } else { name };
        let role = token.definition.role;
        check_name(role, &name)?;
        if bound && name != token.definition.name {
            return Err(Rejection::TokenName);
        }
        if self.is_denied(&subject(role, &name)) {
            return Err(Rejection::Denied);
        }
        let known = self.member(role, &name);
        // Users and their tools keep their names for a grace period after their certificate
        // expires. Agents get no grace period, because new agents reuse old names.
        let away = role != Role::Agent && self.is_at(LEVEL_0_2);
        let away_ms = if away { RENEWAL_GRACE_MS } else { 0 };
        let taken =
            known.is_some_and(|known| known.key != key && known.until.plus_ms(away_ms) > ctx.now);
        let is_own = known.is_some_and(|known| known.key == key);
        if self.is_granted(&subject(role, &name)) && !is_own && !taken {
            // A name with project permissions can be taken only with a join token that was created
            // for that name. A previous owner cannot regain the name by replaying its request.
            if !bound || token.redeemed.contains_key(&key) {
                return Err(Rejection::NameGranted);
            }
        }
        match token.redeemed.get(&key) {
            Some(before) if *before != name => return Err(Rejection::TokenName),
            // Another key has since taken the name, with a join token that was created for that
            // name.
            Some(_) if taken => return Err(Rejection::MemberDiffers),
            Some(_) => (),
            None if token.uses_left() == 0 => return Err(Rejection::TokenUsedUp),
            None if taken && !bound => return Err(Rejection::MemberDiffers),
            None => {
                token.redeemed.insert(key, name.clone());
            }
        }
        let member = EnrolledMember {
            key,
            until: ctx.now.plus_ms(CERTIFICATE_MS),
            pool: token.definition.pool.clone(),
        };
        self.put_member(ctx, subject(role, &name), member)?;
        if !is_own {
            self.record_new_key(ctx, role, &name);
        }
        self.tokens.put(&token.definition.id.clone(), token);
        ctx.effects.push(Effect::Redeemed { role, name });
        Ok(())
    }

    /// Extends a membership. The caller must have verified a certificate for `key`.
    pub(crate) fn renew_member(
        &mut self,
        ctx: &ApplyContext,
        role: Role,
        name: &str,
        key: [u8; 32],
    ) -> Result<(), Rejection> {
        check_name(role, name)?;
        let who = subject(role, name);
        if self.is_denied(&who) {
            return Err(Rejection::Denied);
        }
        let known = self.member(role, name);
        if known.is_some_and(|known| known.key != key) {
            return Err(Rejection::MemberDiffers);
        }
        // The name has project permissions, but its member row was evicted before they were
        // granted. The key that owns the name is therefore unknown.
        if known.is_none() && self.is_granted(&who) {
            return Err(Rejection::NameGranted);
        }
        let pool = known.map(|known| known.pool.clone()).unwrap_or_default();
        let until = ctx.now.plus_ms(CERTIFICATE_MS);
        self.put_member(ctx, who, EnrolledMember { key, until, pool })
    }

    /// Whether the member (`ROLE/ID`) is a client that is named in a permission grant, an OIDC
    /// issuer or a [`Person`](crate::deploy::rows::Person) record.
    pub(crate) fn is_granted(&self, who: &str) -> bool {
        who.strip_prefix(&subject(Role::Client, "")).is_some_and(|name| {
            self.has_grant(name)
                || self.has_issuer(name)
                || self.person_with_alias(&format!("cert:{name}")).is_some()
        })
    }

    /// Stores a member. If the table is full, evicts the member with the earliest certificate
    /// expiry. Members with permission grants are never evicted.
    fn put_member(
        &mut self,
        ctx: &ApplyContext,
        who: String,
        member: EnrolledMember,
    ) -> Result<(), Rejection> {
        let members = &self.members;
        if members.get(&who).is_none() && members.len() >= MEMBERS_MAX {
            let over = members.iter().filter(|(_, known)| known.until <= ctx.now);
            let over = over.filter(|(who, _)| !self.is_granted(who));
            let first = over.min_by_key(|(who, known)| (known.until, *who)).map(|(who, _)| who);
            let Some(first) = first.cloned() else {
                return check_capacity("members", members.len(), MEMBERS_MAX);
            };
            self.members.set(&first, None);
        }
        self.members.put(&who, member);
        Ok(())
    }

    pub(crate) fn add_authority(
        &mut self,
        ctx: &ApplyContext,
        storage_id: String,
        certificate: Vec<u8>,
        ancestors: Vec<Vec<u8>>,
    ) -> Result<(), Rejection> {
        check_name(Role::Coordinator, &storage_id)?;
        if self.authority(&storage_id).is_some_and(|known| known.certificate == certificate) {
            return Ok(());
        }
        let retired = Timestamp::default();
        let row = Authority { storage_id, certificate, ancestors, added: ctx.now, retired };
        at_most("size in bytes of the CA certificates", row.to_bytes().len(), AUTHORITY_BYTES_MAX)?;
        let authorities = &self.authorities;
        if authorities.get(&row.storage_id).is_none() && authorities.len() >= AUTHORITIES_MAX {
            let retired = self.authorities().filter(|known| known.retired != retired);
            let first = retired.min_by_key(|known| (known.retired, &known.storage_id));
            let Some(first) = first.map(|known| known.storage_id.clone()) else {
                return check_capacity("CAs", authorities.len(), AUTHORITIES_MAX);
            };
            self.authorities.set(&first, None);
        }
        self.authorities.put(&row.storage_id.clone(), row);
        Ok(())
    }

    /// Marks the CA of a removed coordinator as retired.
    pub(crate) fn retire_authority(&mut self, ctx: &ApplyContext, storage_id: &str) {
        if let Some(known) = self.authority(storage_id)
            && known.retired == Timestamp::default()
        {
            let row = Authority { retired: ctx.now, ..known.clone() };
            self.authorities.put(&storage_id.to_owned(), row);
        }
    }

    pub(crate) fn deny(
        &mut self,
        ctx: &ApplyContext,
        subject: String,
        reason: &str,
        by: Principal,
    ) -> Result<(), Rejection> {
        at_most("length of the name", subject.len(), 2 * NAME_BYTES_MAX)?;
        if self.is_denied(&subject) {
            return Ok(());
        }
        check_capacity("denials", self.denied.len(), DENIED_MAX)?;
        let row =
            Denial { reason: truncate_utf8(reason, REASON_BYTES_MAX).to_owned(), by, at: ctx.now };
        self.end_web_sessions_of(&subject);
        self.denied.put(&subject, row);
        Ok(())
    }

    pub(crate) fn allow(&mut self, subject: &str) -> Result<(), Rejection> {
        if !self.is_denied(subject) {
            return Err(Rejection::NotDenied);
        }
        self.denied.set(&subject.to_owned(), None);
        Ok(())
    }
}

fn check_name(role: Role, name: &str) -> Result<(), Rejection> {
    // The cluster name is a placeholder, because it does not affect validation.
    SpiffeId::new("cluster", role, name).map(|_| ()).map_err(|_| Rejection::MemberName)
}

/// Compares two hashes in constant time.
fn constant_time_eq(one: &[u8; 32], other: &[u8; 32]) -> bool {
    one.iter().zip(other).fold(0, |different, (a, b)| different | (a ^ b)) == 0
}
