//! Encrypts secrets at rest with AES-256-GCM. The key is a file on each coordinator's disk, and all
//! coordinators of a farm share it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::hmac;
use serde::Serialize;
use serde::de::DeserializeOwned;
use steading_model::ProjectId;

/// Prefix of a submission's encrypted secrets. Each prefix is authenticated, which binds a
/// ciphertext to its purpose.
const MAGIC: &[u8] = b"steading-sealed-1";
/// Prefix of an encrypted project secret. A key fingerprint follows, so that secrets encrypted with
/// another key can be recognized.
const VALUE_MAGIC: &[u8] = b"sv1";
/// Prefix of an encrypted signing key for identity tokens.
const SIGNING_MAGIC: &[u8] = b"sk1";
/// Prefix of encrypted forge credentials and sessions.
const FORGE_MAGIC: &[u8] = b"sf1";
const KEY_MARK_LEN: usize = 8;
/// Length of an AES-256 key, in bytes.
const KEY_LEN: usize = 32;

/// An error from loading the key, or from encrypting or decrypting secrets.
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    #[error("cannot read or create the key file `{path}`")]
    Key {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("invalid key file `{path}`: expected {KEY_LEN} bytes; restore it from a backup")]
    KeyLength { path: PathBuf },
    #[error("`{path}` is accessible to other users (mode {mode:o}): run `chmod 600` on it")]
    KeyMode { path: PathBuf, mode: u32 },
    #[error("`{path}` differs from the cluster's key: start with an empty data directory")]
    KeyDiffers { path: PathBuf },
    #[error("cannot encrypt")]
    Seal,
    #[error("the secrets were encrypted with a different key or are corrupt")]
    Open,
}

/// Encrypts ("seals") and decrypts ("opens") secrets with the farm's key.
pub(crate) struct Sealer {
    bytes: [u8; KEY_LEN],
    key: RandomizedNonceKey,
    mac: hmac::Key,
}

impl std::fmt::Debug for Sealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sealer")
    }
}

impl Sealer {
    /// Loads the key file, creating it if it does not exist.
    pub(crate) fn open(path: &Path) -> Result<Self, SecretsError> {
        let key = match read_key(path) {
            Err(SecretsError::Key { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                make_key(path).map_err(|source| SecretsError::Key { path: path.into(), source })?
            }
            other => other?,
        };
        Self::of(key)
    }

    pub(crate) fn of(key: [u8; KEY_LEN]) -> Result<Self, SecretsError> {
        // Derive a separate key for request digests, so that no key has two uses.
        let derive = hmac::Key::new(hmac::HMAC_SHA256, &key);
        let mac = hmac::sign(&derive, b"steading request body 1");
        Ok(Self {
            bytes: key,
            key: RandomizedNonceKey::new(&AES_256_GCM, &key).map_err(|_| SecretsError::Seal)?,
            mac: hmac::Key::new(hmac::HMAC_SHA256, mac.as_ref()),
        })
    }

    /// The raw key, for a joining coordinator. Every coordinator must be able to decrypt what
    /// another has encrypted.
    pub(crate) const fn key(&self) -> &[u8; KEY_LEN] {
        &self.bytes
    }

    /// Encrypts a submission's secrets, including their names.
    pub(crate) fn seal(&self, secrets: &BTreeMap<String, String>) -> Result<Vec<u8>, SecretsError> {
        self.encrypt(MAGIC, &[], serde_json::to_vec(secrets).map_err(|_| SecretsError::Seal)?)
    }

    /// Decrypts the output of [`Sealer::seal`].
    pub(crate) fn open_sealed(
        &self,
        sealed: &[u8],
    ) -> Result<BTreeMap<String, String>, SecretsError> {
        serde_json::from_slice(&self.decrypt(MAGIC, &[], sealed)?).map_err(|_| SecretsError::Open)
    }

    /// Encrypts a project's secret. Decryption requires the same project and name.
    pub(crate) fn seal_value(
        &self,
        project: ProjectId,
        name: &str,
        value: &str,
    ) -> Result<Vec<u8>, SecretsError> {
        self.encrypt(&self.value_head(), format!("{project}/{name}").as_bytes(), value.into())
    }

    /// Decrypts the output of [`Sealer::seal_value`].
    pub(crate) fn open_value(
        &self,
        project: ProjectId,
        name: &str,
        sealed: &[u8],
    ) -> Result<String, SecretsError> {
        let plain =
            self.decrypt(&self.value_head(), format!("{project}/{name}").as_bytes(), sealed)?;
        String::from_utf8(plain).map_err(|_| SecretsError::Open)
    }

    /// Returns a test for whether an output of [`Sealer::seal_value`] was encrypted with a
    /// different key, as after a restore without the old key.
    pub(crate) fn lost_values(&self) -> impl Fn(&[u8]) -> bool + use<> {
        let head = self.value_head();
        move |sealed| !sealed.starts_with(&head)
    }

    /// Encrypts a signing key for identity tokens. Decryption requires the same `id`.
    pub(crate) fn seal_signing_key(&self, id: &str, key: &[u8]) -> Result<Vec<u8>, SecretsError> {
        self.encrypt(SIGNING_MAGIC, id.as_bytes(), key.to_vec())
    }

    /// Decrypts the output of [`Sealer::seal_signing_key`].
    pub(crate) fn open_signing_key(
        &self,
        id: &str,
        sealed: &[u8],
    ) -> Result<Vec<u8>, SecretsError> {
        self.decrypt(SIGNING_MAGIC, id.as_bytes(), sealed)
    }

    /// Encrypts a forge's credentials or session. Decryption requires the same `url`, so the
    /// credentials cannot be sent to another server.
    pub(crate) fn seal_for_forge(
        &self,
        url: &str,
        what: &impl Serialize,
    ) -> Result<Vec<u8>, SecretsError> {
        let plain = serde_json::to_vec(what).map_err(|_| SecretsError::Seal)?;
        self.encrypt(FORGE_MAGIC, url.as_bytes(), plain)
    }

    /// Decrypts the output of [`Sealer::seal_for_forge`].
    pub(crate) fn open_for_forge<T: DeserializeOwned>(
        &self,
        url: &str,
        sealed: &[u8],
    ) -> Result<T, SecretsError> {
        let plain = self.decrypt(FORGE_MAGIC, url.as_bytes(), sealed)?;
        serde_json::from_slice(&plain).map_err(|_| SecretsError::Open)
    }

    fn value_head(&self) -> Vec<u8> {
        [VALUE_MAGIC, &self.request_mac(&[b"mark of the key"])[..KEY_MARK_LEN]].concat()
    }

    /// Returns `head`, nonce, ciphertext and tag, concatenated. The tag also authenticates `head`
    /// and `owner`.
    fn encrypt(
        &self,
        head: &[u8],
        owner: &[u8],
        mut body: Vec<u8>,
    ) -> Result<Vec<u8>, SecretsError> {
        let nonce = self.key.seal_in_place_append_tag(Aad::from([head, owner].concat()), &mut body);
        let nonce = nonce.map_err(|_| SecretsError::Seal)?;
        Ok([head, nonce.as_ref(), &body].concat())
    }

    fn decrypt(&self, head: &[u8], owner: &[u8], sealed: &[u8]) -> Result<Vec<u8>, SecretsError> {
        let rest = sealed.strip_prefix(head).ok_or(SecretsError::Open)?;
        let (nonce, body) = rest.split_first_chunk::<NONCE_LEN>().ok_or(SecretsError::Open)?;
        let (covered, mut body) = (Aad::from([head, owner].concat()), body.to_vec());
        let plain = self.key.open_in_place(Nonce::from(nonce), covered, &mut body);
        Ok(plain.map_err(|_| SecretsError::Open)?.to_vec())
    }

    /// Computes an HMAC that identifies a request body, which may contain secrets. The result is
    /// replicated, and a plain hash would allow short secrets to be guessed.
    pub(crate) fn request_mac(&self, parts: &[&[u8]]) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.mac);
        for part in parts {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part);
        }
        let mut out = [0; 32];
        out.copy_from_slice(context.sign().as_ref());
        out
    }
}

fn read_key(path: &Path) -> Result<[u8; KEY_LEN], SecretsError> {
    let key_error = |source| SecretsError::Key { path: path.into(), source };
    let file = File::open(path).map_err(key_error)?;
    let mode = file.metadata().map_err(key_error)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(SecretsError::KeyMode { path: path.into(), mode });
    }
    let mut bytes = Vec::new();
    file.take(KEY_LEN as u64 + 1).read_to_end(&mut bytes).map_err(key_error)?;
    bytes.try_into().map_err(|_| SecretsError::KeyLength { path: path.into() })
}

/// Stores the key received from the cluster. An existing key file must contain the same key.
pub(crate) fn store_key(path: &Path, key: &[u8]) -> Result<(), SecretsError> {
    let key: [u8; KEY_LEN] =
        key.try_into().map_err(|_| SecretsError::KeyLength { path: path.into() })?;
    match read_key(path) {
        Ok(existing) if existing == key => Ok(()),
        Ok(_) => Err(SecretsError::KeyDiffers { path: path.into() }),
        Err(SecretsError::Key { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            write_key(path, &key).map_err(|source| SecretsError::Key { path: path.into(), source })
        }
        Err(other) => Err(other),
    }
}

fn make_key(path: &Path) -> io::Result<[u8; KEY_LEN]> {
    let key = steading_base::random_bytes()?;
    write_key(path, &key)?;
    Ok(key)
}

/// Writes the key atomically, so that a crash cannot leave a partial key.
fn write_key(path: &Path, key: &[u8; KEY_LEN]) -> io::Result<()> {
    steading_base::replace_durably(path, key, 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_secrets_open_with_the_same_key_file_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("seal.key");
        let secrets = BTreeMap::from([("TOKEN".to_owned(), "hunter2".to_owned())]);
        let sealed = Sealer::open(&path).unwrap().seal(&secrets).unwrap();
        assert!(!sealed.windows(7).any(|window| window == b"hunter2"));

        let again = Sealer::open(&path).unwrap();
        assert_eq!(again.open_sealed(&sealed).unwrap(), secrets);

        let other = Sealer::open(&dir.path().join("other.key")).unwrap();
        assert!(matches!(other.open_sealed(&sealed), Err(SecretsError::Open)));
    }

    #[test]
    fn a_projects_secret_opens_under_its_project_and_name_alone() {
        let dir = tempfile::tempdir().unwrap();
        let sealer = Sealer::open(&dir.path().join("seal.key")).unwrap();
        let [web, shop] = [7, 8].map(ProjectId::from_counter);
        let sealed = sealer.seal_value(web, "TOKEN", "hunter2").unwrap();
        assert!(sealed.len() <= "hunter2".len() + steading_model::limits::SEAL_BYTES);
        assert_eq!(sealer.open_value(web, "TOKEN", &sealed).unwrap(), "hunter2");
        assert!(sealer.open_value(shop, "TOKEN", &sealed).is_err());
        assert!(sealer.open_value(web, "OTHER", &sealed).is_err());
        assert!(sealer.open_sealed(&sealed).is_err());
    }

    #[test]
    fn the_key_of_the_group_is_stored_once() {
        let dir = tempfile::tempdir().unwrap();
        let (here, existing) = (dir.path().join("here.key"), dir.path().join("there.key"));
        let sealer = Sealer::open(&existing).unwrap();
        for _ in 0..2 {
            store_key(&here, sealer.key()).unwrap();
        }
        let sealed = sealer.seal(&BTreeMap::new()).unwrap();
        Sealer::open(&here).unwrap().open_sealed(&sealed).unwrap();
        let other = store_key(&here, &[7; KEY_LEN]);
        assert!(matches!(other, Err(SecretsError::KeyDiffers { .. })));
        assert!(matches!(store_key(&here, &[]), Err(SecretsError::KeyLength { .. })));
    }

    #[test]
    fn a_changed_byte_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let sealer = Sealer::open(&dir.path().join("seal.key")).unwrap();
        let sealed = sealer.seal(&BTreeMap::new()).unwrap();
        for at in 0..sealed.len() {
            let mut bad = sealed.clone();
            bad[at] ^= 1;
            assert!(sealer.open_sealed(&bad).is_err(), "byte {at}");
            assert!(sealer.open_sealed(&sealed[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn a_key_that_others_can_read_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("seal.key");
        Sealer::open(&path).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(Sealer::open(&path), Err(SecretsError::KeyMode { mode: 0o644, .. })));
    }
}
