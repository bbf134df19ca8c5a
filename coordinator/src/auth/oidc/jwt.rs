//! JSON Web Tokens (RFC 7519) and JSON Web Keys (RFC 7517). Only RS256 is supported, so a token can
//! choose neither its verification algorithm nor the source of its keys.

use anyhow::{Context as _, bail, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeyPair, PublicKeyComponents};
use aws_lc_rs::signature::{RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_SHA256};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use serde_json::{Map, Value, json};
use steading_core::PublicKey;

pub(super) const ALGORITHM: &str = "RS256";

/// Maximum size of a token.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// Maximum size of a key set. The limit is generous because keys may include their certificates.
const JWKS_BYTES_MAX: usize = 256 << 10;

/// Accepted RSA modulus sizes, in bytes: 2,048 to 8,192 bits.
const MODULUS_BYTES: std::ops::RangeInclusive<usize> = 256..=1_024;

/// A parsed but unverified token. Do not trust its claims until `is_signed_by` succeeds.
pub(super) struct UnverifiedToken<'a> {
    pub(super) key_id: Option<String>,
    pub(super) claims: Map<String, Value>,
    signed: &'a str,
    signature: Vec<u8>,
}

impl<'a> UnverifiedToken<'a> {
    /// Parses a token without verifying its signature.
    ///
    /// # Errors
    ///
    /// The token is too long, malformed, or not signed with plain RS256.
    pub(super) fn read(token: &'a str) -> Result<Self, &'static str> {
        const FORM: &str = "the token is not a valid JSON Web Token";
        if token.len() > TOKEN_BYTES_MAX {
            return Err("the token is too long");
        }
        let (signed, signature) = token.rsplit_once('.').ok_or(FORM)?;
        let (header, claims) = signed.split_once('.').ok_or(FORM)?;
        let object = |text: &str| -> Option<Map<String, Value>> {
            serde_json::from_slice(&BASE64.decode(text).ok()?).ok()
        };
        let (header, claims) = object(header).zip(object(claims)).ok_or(FORM)?;
        let text = |name: &str| header.get(name).and_then(Value::as_str);
        if text("alg") != Some(ALGORITHM) || header.contains_key("crit") {
            return Err("the token is not signed with plain RS256");
        }
        let signature = BASE64.decode(signature).map_err(|_| FORM)?;
        Ok(Self { key_id: text("kid").map(str::to_owned), claims, signed, signature })
    }

    pub(super) fn is_signed_by(&self, key: &PublicKey) -> bool {
        let key = PublicKeyComponents { n: &key.modulus, e: &key.exponent };
        key.verify(&RSA_PKCS1_2048_8192_SHA256, self.signed.as_bytes(), &self.signature).is_ok()
    }
}

/// Creates a signed token with these claims. Pass an empty `key_id` if the verifier has only one
/// key.
pub(crate) fn sign(key: &KeyPair, key_id: &str, claims: &Value) -> anyhow::Result<String> {
    let mut header = json!({"alg": ALGORITHM, "typ": "JWT"});
    if !key_id.is_empty() {
        header["kid"] = key_id.into();
    }
    let signed = [&header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
    let mut signature = vec![0; key.public_modulus_len()];
    key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), signed.as_bytes(), &mut signature)?;
    Ok(format!("{signed}.{}", BASE64.encode(signature)))
}

/// Builds a public key whose ID is its RFC 7638 thumbprint.
pub(super) fn key_with_thumbprint(modulus: &[u8], exponent: &[u8]) -> PublicKey {
    let (modulus, exponent) = (unsigned(modulus), unsigned(exponent));
    let (n, e) = (BASE64.encode(&modulus), BASE64.encode(&exponent));
    let id = digest(&SHA256, format!(r#"{{"e":"{e}","kty":"RSA","n":"{n}"}}"#).as_bytes());
    PublicKey { id: BASE64.encode(id), modulus, exponent }
}

pub(super) fn write_jwks<'a>(keys: impl Iterator<Item = &'a PublicKey>) -> Value {
    let jwk = |key: &PublicKey| {
        let (n, e) = (BASE64.encode(&key.modulus), BASE64.encode(&key.exponent));
        json!({"kty": "RSA", "use": "sig", "alg": ALGORITHM, "kid": key.id, "n": n, "e": e})
    };
    json!({"keys": keys.map(jwk).collect::<Vec<_>>()})
}

/// Returns the RS256 verification keys in a JSON Web Key Set.
///
/// # Errors
///
/// `text` is not a key set, or contains no usable key.
pub(crate) fn read_jwks(text: &str) -> anyhow::Result<Vec<PublicKey>> {
    let keys = usable_keys(text)?;
    ensure!(!keys.is_empty(), "the key set has no RS256 key of 2,048 to 8,192 bits");
    Ok(keys)
}

/// Like [`read_jwks`], but the set may have no usable key.
pub(super) fn usable_keys(text: &str) -> anyhow::Result<Vec<PublicKey>> {
    ensure!(text.len() <= JWKS_BYTES_MAX, "the key set is larger than {JWKS_BYTES_MAX} bytes");
    let set: Value = serde_json::from_str(text).context("the key set is not valid JSON")?;
    let Some(all) = set["keys"].as_array() else {
        bail!("invalid key set: expected a JWKS, `{{\"keys\": [...]}}`")
    };
    let read = |jwk: &Value| {
        let allows = |name: &str, value: &str| jwk[name].is_null() || jwk[name] == value;
        let number = |name: &str| BASE64.decode(jwk[name].as_str()?.trim_end_matches('=')).ok();
        let key = PublicKey {
            id: jwk["kid"].as_str().unwrap_or_default().to_owned(),
            modulus: unsigned(&number("n")?),
            exponent: unsigned(&number("e")?),
        };
        let signs = jwk["kty"] == "RSA" && allows("use", "sig") && allows("alg", ALGORITHM);
        (signs && MODULUS_BYTES.contains(&key.modulus.len())).then_some(key)
    };
    Ok(all.iter().filter_map(read).collect())
}

fn unsigned(number: &[u8]) -> Vec<u8> {
    number.iter().copied().skip_while(|byte| *byte == 0).collect()
}
