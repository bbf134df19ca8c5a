//! Expected values for the stored proposals and rows of OIDC keys and issuers.

use std::collections::BTreeMap;

use super::{check_row, principal, time};
use crate::testkit::corpus::{Corpus, Fill};
use crate::{Issuer, Proposal, PublicKey, Rotation, SigningKey};

pub(super) const PROPOSALS: &[fn(&mut Fill) -> Proposal] = &[
    |f| Proposal::AddSigningKey { public: key(f), sealed: bytes(f), rotation: Rotation::Planned },
    |f| {
        let [sets] = f.flags();
        Proposal::SetIssuer { name: f.text(), issuer: sets.then(|| issuer(f)) }
    },
    |f| Proposal::SetIssuerKeys { url: f.text(), keys: vec![key(f)] },
    |f| Proposal::RefreshIssuerKeys { url: f.text(), keys: vec![key(f)] },
];

pub(super) fn check(corpus: &mut Corpus) {
    corpus.check_variants(
        "Rotation",
        &[|_| Rotation::First, |_| Rotation::Planned, |_| Rotation::Now],
    );
    check_row(corpus, Fill::text, |f| SigningKey {
        public: key(f),
        sealed: bytes(f),
        from: time(f),
    });
    check_row(corpus, Fill::text, issuer);
}

fn issuer(f: &mut Fill) -> Issuer {
    Issuer {
        url: f.text(),
        audience: f.text(),
        claims: BTreeMap::from([(f.text(), f.text())]),
        keys: vec![key(f)],
        client: f.text(),
        ttl_ms: f.n(),
        by: principal(f),
        pinned: f.since(20, |f| f.flags::<2>()[1]),
        refreshed: f.since(20, |f| Some(time(f))),
    }
}

fn key(f: &mut Fill) -> PublicKey {
    PublicKey { id: f.text(), modulus: bytes(f), exponent: bytes(f) }
}

fn bytes(f: &mut Fill) -> Vec<u8> {
    vec![f.n() as u8, f.n() as u8]
}
