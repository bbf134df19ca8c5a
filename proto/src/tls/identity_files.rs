//! Reads and writes an identity directory, which holds `key.pem`, `cert.pem`, `ca.pem` and
//! `retired.pem`.
//!
//! The key is generated once and never changes. The other files are replaced one at a time by
//! atomic renames, and any mix of old and new files left by a crash is usable. `cert.pem` is
//! written last, so a directory without it has never been in use.

use std::fs::File;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use steading_base::{FileError, io_error, replace_durably};

use super::certificate::SpkiHash;

/// The private key in PKCS #8 PEM format. It has mode 0600 and never leaves the machine.
const KEY: &str = "key.pem";
/// The member's certificate, followed by the certificates of its issuers.
const CERTIFICATE: &str = "cert.pem";
/// The cluster's CA certificates, each of which is a trust anchor.
const BUNDLE: &str = "ca.pem";
/// The certificates of retired CAs, which are not trusted even if a trusted CA signed them. This
/// file is optional.
const RETIRED: &str = "retired.pem";

/// Maximum size of each file, which is enough for the certificates of a hundred CAs.
const FILE_BYTES_MAX: u64 = 256 << 10;

const PRIVATE_MODE: u32 = 0o600;
const PUBLIC_MODE: u32 = 0o644;
const DIR_MODE: u32 = 0o700;

/// The reason why an identity directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("`{}` is accessible to other users; restrict it with `chmod 600`", .0.display())]
    Open(PathBuf),
    #[error("`{}` is larger than {FILE_BYTES_MAX} bytes", .0.display())]
    TooLong(PathBuf),
}

/// The PEM contents of an identity directory.
#[derive(Clone, Default)]
pub struct IdentityFiles {
    pub key: String,
    pub certificates: String,
    pub bundle: String,
    pub retired: String,
}

/// Omits the private key.
impl std::fmt::Debug for IdentityFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IdentityFiles")
            .field("certificates", &self.certificates)
            .finish_non_exhaustive()
    }
}

impl IdentityFiles {
    /// Whether the directory holds a certificate from an earlier join. Returns true if that cannot
    /// be determined, so that reading the files reports the error.
    pub fn exist(dir: &Path) -> bool {
        !matches!(dir.join(CERTIFICATE).try_exists(), Ok(false))
    }

    /// Whether `key` belongs to one of the trusted CAs.
    pub fn trusts_key(&self, key: SpkiHash) -> bool {
        let certificates = CertificateDer::pem_slice_iter(self.bundle.as_bytes()).flatten();
        certificates.into_iter().any(|found| SpkiHash::of(&found) == Ok(key))
    }

    /// Reads all files of the directory.
    ///
    /// # Errors
    ///
    /// Returns [`FilesError`], including if other users can read the key.
    pub fn read(dir: &Path) -> Result<Self, FilesError> {
        Ok(Self {
            key: read_key(dir)?,
            certificates: read(&dir.join(CERTIFICATE))?,
            bundle: read(&dir.join(BUNDLE))?,
            retired: match read(&dir.join(RETIRED)) {
                Err(FilesError::Io(error)) if error.source.kind() == io::ErrorKind::NotFound => {
                    String::new()
                }
                read => read?,
            },
        })
    }

    /// Returns the directory's key. If there is none, generates a key with `make` and saves it
    /// durably.
    ///
    /// # Errors
    ///
    /// Returns [`FilesError`].
    pub fn load_or_create_key(
        dir: &Path,
        make: impl FnOnce() -> String,
    ) -> Result<String, FilesError> {
        match read_key(dir) {
            Err(FilesError::Io(error)) if error.source.kind() == io::ErrorKind::NotFound => (),
            read => return read,
        }
        make_dir(dir)?;
        let key = make();
        write(dir, KEY, &key, PRIVATE_MODE)?;
        Ok(key)
    }

    /// Replaces all certificate files, and leaves the key unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`FilesError::Io`].
    pub fn replace(
        dir: &Path,
        certificates: &str,
        bundle: &str,
        retired: &str,
    ) -> Result<(), FilesError> {
        Self::replace_bundle(dir, bundle, retired)?;
        write(dir, CERTIFICATE, certificates, PUBLIC_MODE)
    }

    /// Replaces only the trusted and retired CA certificates.
    ///
    /// # Errors
    ///
    /// Returns [`FilesError::Io`].
    pub fn replace_bundle(dir: &Path, bundle: &str, retired: &str) -> Result<(), FilesError> {
        // Write the retired list first, so that a concurrent reader never trusts a CA that is being
        // retired.
        write(dir, RETIRED, retired, PUBLIC_MODE)?;
        write(dir, BUNDLE, bundle, PUBLIC_MODE)
    }

    /// Creates the directory and writes all files.
    ///
    /// # Errors
    ///
    /// Returns [`FilesError::Io`].
    pub fn create(&self, dir: &Path) -> Result<(), FilesError> {
        make_dir(dir)?;
        write(dir, KEY, &self.key, PRIVATE_MODE)?;
        Self::replace(dir, &self.certificates, &self.bundle, &self.retired)
    }
}

fn read_key(dir: &Path) -> Result<String, FilesError> {
    let path = dir.join(KEY);
    let key = read(&path)?;
    let meta = std::fs::metadata(&path).map_err(io_error("stat", &path))?;
    // Allow group read access, which Kubernetes uses for mounted secrets. Other users must have no
    // access.
    if meta.mode() & 0o027 != 0 {
        return Err(FilesError::Open(path));
    }
    Ok(key)
}

fn read(path: &Path) -> Result<String, FilesError> {
    let file = File::open(path).map_err(io_error("open", path))?;
    let mut text = String::new();
    let mut bounded = io::Read::take(file, FILE_BYTES_MAX + 1);
    io::Read::read_to_string(&mut bounded, &mut text).map_err(io_error("read", path))?;
    match text.len() as u64 > FILE_BYTES_MAX {
        true => Err(FilesError::TooLong(path.to_owned())),
        false => Ok(text),
    }
}

fn make_dir(dir: &Path) -> Result<(), FilesError> {
    let made = std::fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir);
    Ok(made.map_err(io_error("create", dir))?)
}

/// Replaces a file atomically and durably.
fn write(dir: &Path, name: &str, text: &str, mode: u32) -> Result<(), FilesError> {
    let path = dir.join(name);
    Ok(replace_durably(&path, text.as_bytes(), mode).map_err(io_error("write", &path))?)
}
