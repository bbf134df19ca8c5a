//! Creates, uses and publishes the keys that sign the farm's OIDC tokens.
//!
//! The keys are rows of the replicated state, encrypted with the key that also protects the farm's
//! secrets (`seal.key`). A separate key file would need its own code for joining, backups, restores
//! and rotation. The first key is created on first use.

use anyhow::Context as _;
use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::rsa::{KeyPair, KeySize};
use serde_json::{Value, json};
use steading_core::{PublicKey, SigningKey};

use super::{claims, jwt};
use crate::runs::intake::secrets::Sealer;

/// Paths below the issuer's URL. OpenID Connect Discovery prescribes the first, and the second
/// matches GitHub's.
const CONFIGURATION: &str = ".well-known/openid-configuration";
const JWKS: &str = ".well-known/jwks";

/// Generates a signing key, and returns the public key and the encrypted private key. Takes several
/// hundred milliseconds of CPU time.
pub(crate) fn new_key(sealer: &Sealer) -> anyhow::Result<(PublicKey, Vec<u8>)> {
    let pair = KeyPair::generate(KeySize::Rsa2048)?;
    let public = jwt::public_key(&pair)?;
    let sealed = sealer.seal_signing_key(&public.id, pair.as_der()?.as_ref())?;
    Ok((public, sealed))
}

/// Creates a signed token with these claims. Takes a few milliseconds of CPU time.
pub(crate) fn sign(sealer: &Sealer, key: &SigningKey, claims: &Value) -> anyhow::Result<String> {
    let private = sealer.open_signing_key(&key.public.id, &key.sealed).context(
        "cannot decrypt the farm's signing key, which happens after a restore without \
         `seal.key`: ask an admin to run `stead keys rotate DIR --now`",
    )?;
    jwt::sign(&KeyPair::from_pkcs8(&private)?, &key.public.id, claims)
}

/// Returns the documents to publish below the issuer's URL, with their paths. The key set comes
/// first, because the configuration refers to it.
pub(crate) fn documents(issuer: &str, keys: &[&SigningKey]) -> [(&'static str, Value); 2] {
    let configuration = json!({
        "issuer": issuer,
        "jwks_uri": format!("{issuer}/{JWKS}"),
        "subject_types_supported": ["public"],
        "response_types_supported": ["id_token"],
        "id_token_signing_alg_values_supported": [jwt::ALGORITHM],
        "scopes_supported": ["openid"],
        "claims_supported": claims::NAMES,
    });
    [(JWKS, jwt::write_jwks(keys.iter().map(|key| &key.public))), (CONFIGURATION, configuration)]
}
