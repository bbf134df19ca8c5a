//! Signs and verifies DSSE 1.0.2 envelopes, using ECDSA P-256 with SHA-256.
//!
//! # Design
//!
//! - Signatures are DER-encoded, and `keyid` is the SHA-256 of the public key. securesystemslib
//!   1.6.0 accepts no other encoding, and skips a signature whose `keyid` differs from the ID of
//!   the verification key.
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
use steading_core::{Promotion, Rejection, ReleaseKey, State};
use steading_model::{Principal, Timestamp};
use tonic::Status;

use super::{Promoter, now};
use crate::replica::ProposeError;

/// Of an envelope that holds an in-toto statement; of that statement; and of its predicate.
pub const IN_TOTO: &str = "application/vnd.in-toto+json";
pub const STATEMENT: &str = "https://in-toto.io/Statement/v1";
pub const PROVENANCE: &str = "https://slsa.dev/provenance/v1";

/// For so long a key signs, milliseconds.
const KEY_MS: u64 = 365 * 86_400_000;

/// Signatures of one envelope that are looked at.
const SIGNATURES_MAX: usize = 16;

/// Hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

/// The same of all that can be read.
///
/// # Errors
///
/// Those of reading.
pub fn sha256_of(mut from: impl std::io::Read) -> std::io::Result<String> {
    let (mut sum, mut buffer) = (aws_lc_rs::digest::Context::new(&SHA256), vec![0; 1 << 16]);
    while let len @ 1.. = from.read(&mut buffer)? {
        sum.update(&buffer[..len]);
    }
    Ok(hex::encode(sum.finish()))
}

/// A SubjectPublicKeyInfo as PEM.
pub fn pem(key: &[u8]) -> String {
    let lines = String::from_iter(key.chunks(48).map(|it| BASE64_STANDARD.encode(it) + "\n"));
    format!("-----BEGIN PUBLIC KEY-----\n{lines}-----END PUBLIC KEY-----\n")
}

/// All that a text has.
///
/// # Errors
///
/// It has none.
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

/// The payload of an envelope of this type, and which of the keys signed it. `keys`: SubjectPublicKeyInfo, DER.
///
/// # Errors
///
/// It is no envelope, is of another type, or none of the keys signed it.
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

/// What is signed: the type with the payload, so that neither passes for another.
fn pae(kind: &str, payload: &[u8]) -> Vec<u8> {
    [format!("DSSEv1 {} {kind} {} ", kind.len(), payload.len()).as_bytes(), payload].concat()
}

impl Promoter {
    /// An envelope, in one line of JSON.
    pub(super) async fn sign(&self, kind: &str, payload: &[u8]) -> Result<String, Status> {
        let (id, pair) = self.signer().await?;
        let signature = pair.sign(&SystemRandom::new(), &pae(kind, payload)).map_err(internal)?;
        let signature = json!({"keyid": id, "sig": BASE64_STANDARD.encode(signature)});
        Ok(json!({"payloadType": kind, "payload": BASE64_STANDARD.encode(payload), "signatures": [signature]}).to_string())
    }

    /// The key, with its id. One is made when it is first wanted, after a year, and where `seal.key` was lost.
    pub(crate) async fn signer(&self) -> Result<(String, EcdsaKeyPair), Status> {
        let state = self.replica.view();
        if let Some(signer) = self.current_key(&state) {
            return Ok(signer);
        }
        match self.add_key(&state, None, Principal::farm()).await {
            Err(status) if status.code() != tonic::Code::Aborted => return Err(status),
            Ok(()) | Err(_) => (),
        }
        self.current_key(&self.replica.view())
            .ok_or_else(|| Status::unavailable("the farm has no signing key for releases yet"))
    }

    /// ABORTED where another one came first.
    pub(crate) async fn add_key(
        &self,
        state: &State,
        stolen_since: Option<Timestamp>,
        by: Principal,
    ) -> Result<(), Status> {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).map_err(internal)?;
        let public = pair.public_key().as_der().map_err(internal)?.as_ref().to_vec();
        let private = pair.to_pkcs8v1().map_err(internal)?;
        let sealed = self
            .documents
            .sealer()
            .seal_signing_key(&sha256(&public), private.as_ref())
            .map_err(internal)?;
        let after = state.release_keys().next_back().map_or(0, |it| it.0);
        match self
            .replica
            .propose(Promotion::AddKey { after, public, sealed, stolen_since, by }.into())
            .await
        {
            Err(ProposeError::Rejected(Rejection::NoNews)) => {
                Err(Status::aborted("another key was created at the same time; try again"))
            }
            other => other.map(drop).map_err(Status::from),
        }
    }

    fn current_key(&self, state: &State) -> Option<(String, EcdsaKeyPair)> {
        let (_, ReleaseKey { public, sealed, .. }) = state
            .release_keys()
            .next_back()
            .filter(|it| now(state).since_ms(it.1.from) < KEY_MS)?;
        let id = sha256(public);
        let private = self.documents.sealer().open_signing_key(&id, sealed).ok()?;
        Some((id, EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &private).ok()?))
    }
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("cannot sign: {error}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn what_is_signed_is_as_in_the_specification() {
        assert_eq!(
            super::pae("http://example.com/HelloWorld", b"hello world"),
            b"DSSEv1 29 http://example.com/HelloWorld 11 hello world"
        );
    }
}
