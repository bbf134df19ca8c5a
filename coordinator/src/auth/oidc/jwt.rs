//! JSON Web Tokens (RFC 7519) and JSON Web Keys (RFC 7517). Only RS256 is supported, so a token can
//! choose neither its verification algorithm nor the source of its keys.
//!
//! `jsonwebtoken` encodes, decodes and verifies tokens. Its claim validation is not used, because
//! it reads the system clock and applies one leeway to both `exp` and `nbf`. Its key set type is not
//! used either, because one malformed key would invalidate an issuer's whole set.

use anyhow::{Context as _, bail, ensure};
use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::rsa::KeyPair;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, ThumbprintHash};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, crypto, decode_header};
use serde_json::{Map, Value, json};
use steading_core::PublicKey;
use x509_parser::der_parser::parse_der;

pub(super) const ALGORITHM: Algorithm = Algorithm::RS256;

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
    signature: &'a str,
}

impl<'a> UnverifiedToken<'a> {
    /// Parses a token without verifying its signature.
    ///
    /// # Errors
    ///
    /// The token is too long, malformed, or not signed with plain RS256.
    pub(super) fn read(token: &'a str) -> Result<Self, &'static str> {
        const FORM: &str = "the token is not a valid JSON Web Token";
        const NOT_RS256: &str = "the token is not signed with plain RS256";
        if token.len() > TOKEN_BYTES_MAX {
            return Err("the token is too long");
        }
        let (signed, signature) = token.rsplit_once('.').ok_or(FORM)?;
        let claims = insecure_decode_claims(token).map_err(|_| FORM)?;
        let header = decode_header(token).map_err(|error| match error.kind() {
            // The header is JSON, but names an unknown algorithm such as `none`.
            ErrorKind::Json(error) if error.is_data() => NOT_RS256,
            _ => FORM,
        })?;
        if header.alg != ALGORITHM || header.crit.is_some() {
            return Err(NOT_RS256);
        }
        Ok(Self { key_id: header.kid, claims, signed, signature })
    }

    pub(super) fn is_signed_by(&self, key: &PublicKey) -> bool {
        let key = DecodingKey::from_rsa_raw_components(&key.modulus, &key.exponent);
        crypto::verify(self.signature, self.signed.as_bytes(), &key, ALGORITHM).unwrap_or(false)
    }
}

/// Creates a signed token with these claims. Pass an empty `key_id` if the verifier has only one
/// key.
pub(crate) fn sign(key: &KeyPair, key_id: &str, claims: &Value) -> anyhow::Result<String> {
    let kid = (!key_id.is_empty()).then(|| key_id.to_owned());
    let header = Header { kid, ..Header::new(ALGORITHM) };
    Ok(jsonwebtoken::encode(&header, claims, &encoding_key(key)?)?)
}

/// Returns the public key of `pair`. Its ID is its RFC 7638 thumbprint.
pub(super) fn public_key(pair: &KeyPair) -> anyhow::Result<PublicKey> {
    let jwk = Jwk::from_encoding_key(&encoding_key(pair)?, ALGORITHM)?;
    let AlgorithmParameters::RSA(key) = &jwk.algorithm else { bail!("the key is not an RSA key") };
    let id = jwk.thumbprint(ThumbprintHash::SHA256)?;
    Ok(PublicKey { id, modulus: BASE64.decode(&key.n)?, exponent: BASE64.decode(&key.e)? })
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
        let signs = jwk["kty"] == "RSA" && allows("use", "sig") && allows("alg", "RS256");
        (signs && MODULUS_BYTES.contains(&key.modulus.len())).then_some(key)
    };
    Ok(all.iter().filter_map(read).collect())
}

/// `jsonwebtoken` requires PKCS#1, which is the third field of the PKCS#8 that `KeyPair` exports.
fn encoding_key(pair: &KeyPair) -> anyhow::Result<EncodingKey> {
    let pkcs8 = pair.as_der()?;
    let (_, info) = parse_der(pkcs8.as_ref())?;
    let pkcs1 = info.as_sequence()?.get(2).context("the private key is incomplete")?;
    Ok(EncodingKey::from_rsa_der(pkcs1.as_slice()?))
}

fn unsigned(number: &[u8]) -> Vec<u8> {
    number.iter().copied().skip_while(|byte| *byte == 0).collect()
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};
    use aws_lc_rs::rsa::KeySize;

    use super::*;

    #[test]
    fn published_key_has_its_thumbprint_as_id() {
        let key = public_key(&KeyPair::generate(KeySize::Rsa2048).unwrap()).unwrap();
        assert_eq!(key.modulus.len(), 256);
        let n = BASE64.encode(&key.modulus);
        let members = format!(r#"{{"e":"AQAB","kty":"RSA","n":"{n}"}}"#);
        let id = BASE64.encode(digest(&SHA256, members.as_bytes()));
        let jwk =
            json!({"kty": "RSA", "use": "sig", "alg": "RS256", "kid": id, "n": n, "e": "AQAB"});
        assert_eq!(write_jwks([&key].into_iter()), json!({"keys": [jwk]}));
    }

    #[test]
    fn other_algorithms_and_critical_extensions_are_rejected() {
        for header in [
            json!({}),
            json!({"alg": "RS384"}),
            json!({"alg": "PS256"}),
            json!({"alg": "RS256", "crit": []}),
            json!({"alg": "RS256", "crit": ["b64"], "b64": true}),
        ] {
            let token = format!("{}.e30.", BASE64.encode(header.to_string()));
            let why = UnverifiedToken::read(&token).err();
            assert_eq!(why, Some("the token is not signed with plain RS256"), "{header}");
        }
    }
}
