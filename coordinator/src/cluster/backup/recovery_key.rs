//! Encrypts and decrypts the farm's secret-encryption key with the recovery key, an RSA key pair.
//!
//! Coordinators hold only the public key, so their configuration and the backups together are not
//! enough to decrypt a secret. The ciphertext is plain RSA-OAEP with SHA-256, which
//! `openssl pkeyutl` can also decrypt.

use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use aws_lc_rs::rsa::{
    OAEP_SHA256_MGF1SHA256, OaepPrivateDecryptingKey, OaepPublicEncryptingKey,
    PrivateDecryptingKey, PublicEncryptingKey,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer};
use steading_base::read_text_file;

/// Encrypts `key` with the public key in `public_key_file`. Blocks.
pub(super) fn seal(key: &[u8], public_key_file: &Path) -> anyhow::Result<Vec<u8>> {
    let name = public_key_file.display();
    let pem = read_text_file(public_key_file).with_context(|| format!("cannot read `{name}`"))?;
    ensure!(
        !pem.contains("PRIVATE KEY"),
        "`{name}` contains a private key, which must be stored elsewhere: pass the public key \
         from `openssl pkey -pubout` instead"
    );
    let public = SubjectPublicKeyInfoDer::from_pem_slice(pem.as_bytes())
        .ok()
        .and_then(|der| PublicEncryptingKey::from_der(&der).ok())
        .and_then(|public| OaepPublicEncryptingKey::new(public).ok())
        .with_context(|| {
            format!(
                "invalid public key `{name}`: expected an RSA key of 2048 to 8192 bits that \
                 starts with `BEGIN PUBLIC KEY`"
            )
        })?;
    let mut sealed = vec![0; public.ciphertext_size()];
    let sealed = public.encrypt(&OAEP_SHA256_MGF1SHA256, key, &mut sealed, None);
    Ok(sealed.map_err(|_| anyhow!("cannot encrypt with the key in `{name}`"))?.to_vec())
}

/// Decrypts the output of [`seal`] with the private key in `private_key_file`. Blocks.
pub(super) fn open(sealed: &[u8], private_key_file: &Path) -> anyhow::Result<Vec<u8>> {
    let name = private_key_file.display();
    let pem = read_text_file(private_key_file).with_context(|| format!("cannot read `{name}`"))?;
    let private = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes())
        .ok()
        .and_then(|der| PrivateDecryptingKey::from_pkcs8(der.secret_pkcs8_der()).ok())
        .and_then(|private| OaepPrivateDecryptingKey::new(private).ok())
        .with_context(|| {
            format!(
                "invalid private key `{name}`: expected an RSA key that starts with `BEGIN \
                 PRIVATE KEY`"
            )
        })?;
    let mut key = vec![0; private.min_output_size()];
    let key = private.decrypt(&OAEP_SHA256_MGF1SHA256, sealed, &mut key, None);
    Ok(key
        .map_err(|_| anyhow!("the backup was encrypted for a different key than `{name}`"))?
        .to_vec())
}
