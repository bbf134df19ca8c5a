//! Signs and verifies DSSE 1.0.2 envelopes, using ECDSA P-256 with SHA-256.
//!
//! # Design
//!
//! - Signatures are DER-encoded, and `keyid` is the SHA-256 of the public key. securesystemslib
//!   1.6.0 accepts no other encoding, and skips a signature whose `keyid` differs from the ID of
//!   the verification key.
//! - Each project has a key that signs only the releases of its trusted runs, because verifiers such
//!   as cosign check the signature and ignore what the provenance says about the run.
//! - Signing keys are encrypted rows of the replicated state. A separate key file would need its
//!   own code for joining, backups and rotation.

use anyhow::{Context as _, bail};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _,
    UnparsedPublicKey,
};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde_json::json;
use steading_core::{LEVEL_0_3, Promotion, Rejection, ReleaseKey, State};
use steading_model::{Principal, ProjectId, Timestamp};
use steading_raft::ProposeError;
use tonic::Status;

use super::{Promoter, now};

/// The DSSE payload type of an in-toto statement. The next two constants are the statement type and
/// the predicate type.
pub const IN_TOTO: &str = "application/vnd.in-toto+json";
pub const STATEMENT: &str = "https://in-toto.io/Statement/v1";
pub const PROVENANCE: &str = "https://slsa.dev/provenance/v1";

/// How long a key is used for signing before it is replaced.
const KEY_MS: u64 = 365 * 86_400_000;

/// Maximum number of signatures checked in one envelope.
const SIGNATURES_MAX: usize = 16;

/// Returns the SHA-256 of `bytes` in hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

/// Reads `from` to the end and returns its SHA-256 in hexadecimal.
///
/// # Errors
///
/// Reading fails.
pub fn sha256_of(mut from: impl std::io::Read) -> std::io::Result<String> {
    let (mut sum, mut buffer) = (aws_lc_rs::digest::Context::new(&SHA256), vec![0; 1 << 16]);
    while let len @ 1.. = from.read(&mut buffer)? {
        sum.update(&buffer[..len]);
    }
    Ok(hex::encode(sum.finish()))
}

/// Encodes a DER SubjectPublicKeyInfo as PEM.
pub fn pem(key: &[u8]) -> String {
    let lines = String::from_iter(key.chunks(48).map(|it| BASE64_STANDARD.encode(it) + "\n"));
    format!("-----BEGIN PUBLIC KEY-----\n{lines}-----END PUBLIC KEY-----\n")
}

/// Returns all public keys in a PEM text, in DER.
///
/// # Errors
///
/// The text contains no public key.
pub fn read_pem(text: &str) -> anyhow::Result<Vec<Vec<u8>>> {
    let keys = Vec::from_iter(
        SubjectPublicKeyInfoDer::pem_slice_iter(text.as_bytes()).flatten().map(|it| it.to_vec()),
    );
    anyhow::ensure!(
        !keys.is_empty(),
        "no public key found: run `stead keys export` to print the farm's public keys"
    );
    Ok(keys)
}

/// Verifies an envelope with payload type `kind`. Returns the payload and the index of the key that
/// signed it. Each key is a DER SubjectPublicKeyInfo.
///
/// # Errors
///
/// The envelope is malformed, has another payload type, or is not signed by any of the keys.
pub fn open(envelope: &[u8], kind: &str, keys: &[Vec<u8>]) -> anyhow::Result<(Vec<u8>, usize)> {
    #[derive(Deserialize)]
    struct Signature {
        sig: String,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Envelope {
        payload: String,
        payload_type: String,
        signatures: Vec<Signature>,
    }
    let it: Envelope = serde_json::from_slice(envelope).context("not a DSSE envelope")?;
    let decode =
        |text: &str| BASE64_STANDARD.decode(text).or_else(|_| BASE64_URL_SAFE.decode(text)).ok();
    let payload = decode(&it.payload).context("the envelope's payload is not valid base64")?;
    let (signed, signatures) =
        (pae(&it.payload_type, &payload), it.signatures.iter().take(SIGNATURES_MAX));
    let signatures = Vec::from_iter(signatures.filter_map(|it| decode(&it.sig)));
    let has_signed = |key: &Vec<u8>| {
        signatures.iter().any(|it| {
            UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key).verify(&signed, it).is_ok()
        })
    };
    match keys.iter().position(has_signed) {
        None => {
            bail!("no valid signature: the envelope was modified or signed with a different key")
        }
        Some(_) if it.payload_type != kind => {
            bail!("unexpected payload type `{}`: expected `{kind}`", it.payload_type)
        }
        Some(key) => Ok((payload, key)),
    }
}

/// Returns the DSSE pre-authentication encoding. It covers both the type and the payload, so a
/// signature cannot be reused for another type.
fn pae(kind: &str, payload: &[u8]) -> Vec<u8> {
    [format!("DSSEv1 {} {kind} {} ", kind.len(), payload.len()).as_bytes(), payload].concat()
}

/// A private key with its ID.
pub(crate) struct Signer {
    id: String,
    pair: EcdsaKeyPair,
}

impl Signer {
    /// Returns an envelope, as one line of JSON.
    pub(super) fn sign(&self, kind: &str, payload: &[u8]) -> Result<String, Status> {
        let signature =
            self.pair.sign(&SystemRandom::new(), &pae(kind, payload)).map_err(internal)?;
        let signature = json!({"keyid": self.id, "sig": BASE64_STANDARD.encode(signature)});
        Ok(json!({"payloadType": kind, "payload": BASE64_STANDARD.encode(payload), "signatures": [signature]}).to_string())
    }
}

impl Promoter {
    /// The farm's shared key. A new key is created on first use, after a year, and if `seal.key`
    /// was lost.
    pub(crate) async fn signer(&self) -> Result<Signer, Status> {
        let current = |state: &State| {
            let (_, key) = state.release_keys().next_back()?;
            self.unseal(key).filter(|_| now(state).since_ms(key.from) < KEY_MS)
        };
        let state = self.replica.view();
        if let Some(signer) = current(&state) {
            return Ok(signer);
        }
        unless_aborted(self.add_key(&state, None, Principal::farm()).await)?;
        current(&self.replica.view()).ok_or_else(no_key)
    }

    /// The key for the releases of a project's trusted runs, or for its other releases. The key is
    /// created on first use. Below feature level 14, this is the shared key.
    pub(crate) async fn project_signer(
        &self,
        project: ProjectId,
        trusted: bool,
    ) -> Result<Signer, Status> {
        // Get the farm's shared key first. If it has expired, replacing it also retires the
        // project's keys, which are then re-created below.
        let shared = self.signer().await?;
        let state = self.replica.view();
        if state.feature_level() < LEVEL_0_3 {
            return Ok(shared);
        }
        if state.active_project_key(project, trusted).is_none() {
            let row = state.projects().find(|it| it.id == project);
            let project = row.ok_or(ProposeError::Rejected(Rejection::ProjectUnknown))?.key();
            let ((public, sealed), after) = (self.new_key()?, last_shared_key(&state));
            let key = Promotion::AddProjectKey { after, project, trusted, public, sealed };
            unless_aborted(self.propose_key(key).await)?;
        }
        let state = self.replica.view();
        state.active_project_key(project, trusted).and_then(|it| self.unseal(it)).ok_or_else(no_key)
    }

    /// Replaces the shared key and retires the keys of all projects. Fails with `ABORTED` if another
    /// key was added first.
    pub(crate) async fn add_key(
        &self,
        state: &State,
        stolen_since: Option<Timestamp>,
        by: Principal,
    ) -> Result<(), Status> {
        let ((public, sealed), after) = (self.new_key()?, last_shared_key(state));
        self.propose_key(Promotion::AddKey { after, public, sealed, stolen_since, by }).await
    }

    async fn propose_key(&self, key: Promotion) -> Result<(), Status> {
        match self.replica.propose(key.into()).await {
            Err(ProposeError::Rejected(Rejection::AlreadyRecorded)) => {
                Err(Status::aborted("another key was created at the same time; try again"))
            }
            other => other.map(drop).map_err(Status::from),
        }
    }

    /// Generates a key, and returns its public half and its encrypted private half.
    fn new_key(&self) -> Result<(Vec<u8>, Vec<u8>), Status> {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).map_err(internal)?;
        let public = pair.public_key().as_der().map_err(internal)?.as_ref().to_vec();
        let private = pair.to_pkcs8v1().map_err(internal)?;
        let sealed = self.documents.sealer().seal_signing_key(&sha256(&public), private.as_ref());
        Ok((public, sealed.map_err(internal)?))
    }

    fn unseal(&self, key: &ReleaseKey) -> Option<Signer> {
        let id = sha256(&key.public);
        let private = self.documents.sealer().open_signing_key(&id, &key.sealed).ok()?;
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &private).ok()?;
        Some(Signer { id, pair })
    }
}

fn last_shared_key(state: &State) -> u64 {
    state.release_keys().next_back().map_or(0, |it| it.0)
}

/// Treats `ABORTED` as success, because it means that a concurrent request added the key first.
fn unless_aborted(added: Result<(), Status>) -> Result<(), Status> {
    added.or_else(|it| if it.code() == tonic::Code::Aborted { Ok(()) } else { Err(it) })
}

fn no_key() -> Status {
    Status::unavailable("the farm has no signing key for releases yet")
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("cannot sign: {error}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn pae_matches_the_dsse_test_vector() {
        assert_eq!(
            super::pae("http://example.com/HelloWorld", b"hello world"),
            b"DSSEv1 29 http://example.com/HelloWorld 11 hello world"
        );
    }
}
