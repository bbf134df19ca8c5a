//! Manages the OpenID Connect state: the keys that sign job identity tokens, and the external
//! issuers whose tokens authenticate clients.
//!
//! This module stores keys as opaque bytes and performs no cryptography.

use steading_model::codec::Encode as _;
use steading_model::{Role, SpiffeId, Timestamp};

use crate::auth::oidc_rows::{Issuer, PublicKey, Rotation, SigningKey};
use crate::machine::effect::Rejection;
use crate::machine::limits::{at_most, check_permanent_capacity};
use crate::machine::state::{ApplyContext, State};

/// How long a new key is published before its first use, in milliseconds. Cloud providers cache the
/// keys that they fetch.
const KEY_NOTICE_MS: u64 = 24 * 3_600_000;

/// How long a key stays published after its last use, in milliseconds. This covers the ten-minute
/// lifetime of its tokens plus clock skew.
const KEY_LINGER_MS: u64 = 3_600_000;

/// Maximum encoded size of a signing key, in bytes.
const KEY_BYTES_MAX: usize = 8 << 10;

/// Maximum encoded size of an issuer, including its claims and keys, in bytes.
const ISSUER_BYTES_MAX: usize = 32 << 10;

const ISSUERS_MAX: usize = if cfg!(test) { 3 } else { 1_000 };

impl State {
    /// The keys that must be published at `now`, sorted by activation time.
    pub fn signing_keys(&self, now: Timestamp) -> Vec<&SigningKey> {
        let mut keys: Vec<&SigningKey> = self.keys.iter().map(|(_, key)| key.as_ref()).collect();
        keys.sort_by_key(|key| key.from);
        let over = keys.iter().skip(1).filter(|next| next.from.plus_ms(KEY_LINGER_MS) <= now);
        keys.split_off(over.count())
    }

    /// The key that signs at `now`.
    pub fn signing_key(&self, now: Timestamp) -> Option<&SigningKey> {
        // Use the state's time if it is later, so that a clock that went backwards cannot hide a
        // key that is already active.
        let now = now.max(self.now());
        self.signing_keys(now).into_iter().rfind(|key| key.from <= now)
    }

    /// All external issuers, sorted by name.
    pub fn issuers(&self) -> impl Iterator<Item = (&str, &Issuer)> {
        self.issuers.iter().map(|(name, issuer)| (name.as_str(), issuer.as_ref()))
    }

    /// Whether an issuer's tokens authenticate as this client. If so, the client's name is
    /// reserved.
    pub fn has_issuer(&self, client: &str) -> bool {
        self.issuers().any(|(_, issuer)| issuer.client == client)
    }

    pub(crate) fn add_signing_key(
        &mut self,
        ctx: &ApplyContext,
        (public, sealed): (PublicKey, Vec<u8>),
        rotation: Rotation,
    ) -> Result<(), Rejection> {
        let published = self.signing_keys(ctx.now);
        let (from, stay) = match (rotation, published.last()) {
            (Rotation::Now, _) | (_, None) => (ctx.now, Vec::new()),
            (Rotation::Planned, Some(last)) if last.from <= ctx.now => {
                let ids = published.iter().map(|key| key.public.id.clone());
                (ctx.now.plus_ms(KEY_NOTICE_MS), ids.collect())
            }
            (Rotation::First | Rotation::Planned, Some(_)) => return Ok(()),
        };
        let row = SigningKey { public, sealed, from };
        at_most("size in bytes of the key", row.to_bytes().len(), KEY_BYTES_MAX)?;
        let gone = self.keys.iter().map(|(id, _)| id.clone()).filter(|id| !stay.contains(id));
        self.keys.remove_all(gone.collect());
        self.keys.put(&row.public.id.clone(), row);
        Ok(())
    }

    /// Sets an issuer, or removes it if `issuer` is `None`.
    pub(crate) fn set_issuer(
        &mut self,
        name: String,
        issuer: Option<Issuer>,
    ) -> Result<(), Rejection> {
        self.issuers.set(&name, None);
        let Some(issuer) = issuer else { return Ok(()) };
        for name in [&name, &issuer.client] {
            SpiffeId::new("cluster", Role::Client, name).map_err(|_| Rejection::MemberName)?;
        }
        at_most(
            "size in bytes of the issuer's settings and keys",
            issuer.to_bytes().len(),
            ISSUER_BYTES_MAX,
        )?;
        check_permanent_capacity("issuers", self.issuers.len(), ISSUERS_MAX)?;
        self.issuers.put(&name, issuer);
        Ok(())
    }

    /// Replaces the keys of all issuers with this URL, at an admin's request.
    ///
    /// If the old keys had no expiry, the new keys have none either. The coordinators may be unable
    /// to reach an issuer that was added in release 0.2.0, and could then never refresh its keys.
    pub(crate) fn set_issuer_keys(
        &mut self,
        ctx: &ApplyContext,
        url: &str,
        keys: &[PublicKey],
    ) -> Result<(), Rejection> {
        self.replace_issuer_keys(keys, |it| it.url == url, |it| it.refreshed.map(|_| ctx.now))
    }

    /// Stores freshly fetched keys for the issuers with this URL. Skips issuers whose keys an admin
    /// has pinned.
    pub(crate) fn refresh_issuer_keys(
        &mut self,
        ctx: &ApplyContext,
        url: &str,
        keys: &[PublicKey],
    ) -> Result<(), Rejection> {
        self.replace_issuer_keys(keys, |it| it.url == url && !it.pinned, |_| Some(ctx.now))
    }

    fn replace_issuer_keys(
        &mut self,
        keys: &[PublicKey],
        is_selected: impl Fn(&Issuer) -> bool,
        refreshed: impl Fn(&Issuer) -> Option<Timestamp>,
    ) -> Result<(), Rejection> {
        let changed = self.issuers().filter(|(_, it)| is_selected(it)).filter_map(|(name, old)| {
            let new = Issuer { keys: keys.to_vec(), refreshed: refreshed(old), ..old.clone() };
            (new != *old).then(|| (name.to_owned(), new))
        });
        let changed = Vec::from_iter(changed);
        changed.into_iter().try_for_each(|(name, issuer)| self.set_issuer(name, Some(issuer)))
    }
}
