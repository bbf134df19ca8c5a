//! Parses ByteStream resource names in the format of the Remote Execution API.

use steading_model::{Digest, DigestFunction};
use tonic::Status;

/// A parsed resource name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Resource {
    pub(super) instance: String,
    pub(super) function: DigestFunction,
    /// The digest of the uncompressed blob.
    pub(super) digest: Digest,
    /// Whether the stream is compressed with zstd.
    pub(super) zstd: bool,
}

impl Resource {
    /// Parses `{instance/}blobs/{function/}HASH/SIZE` or
    /// `{instance/}compressed-blobs/zstd/{function/}HASH/SIZE`.
    ///
    /// # Errors
    ///
    /// `INVALID_ARGUMENT` for any other name.
    pub(super) fn parse_read(name: &str) -> Result<Self, Status> {
        let wrong = || bad(name, "{instance}/blobs/{function}/{hash}/{size}");
        let parts: Vec<&str> = name.split('/').collect();
        let (resource, rest) = split(&parts, false).ok_or_else(wrong)?;
        if rest.is_empty() { Ok(resource) } else { Err(wrong()) }
    }

    /// Parses `{instance/}uploads/UUID/blobs/{function/}HASH/SIZE{/anything}` or its compressed
    /// form.
    ///
    /// # Errors
    ///
    /// `INVALID_ARGUMENT` for any other name.
    pub(super) fn parse_write(name: &str) -> Result<Self, Status> {
        let wrong = || bad(name, "{instance}/uploads/{uuid}/blobs/{function}/{hash}/{size}");
        let parts: Vec<&str> = name.split('/').collect();
        split(&parts, true).map(|(resource, _)| resource).ok_or_else(wrong)
    }
}

fn bad(name: &str, want: &str) -> Status {
    let name: String = name.chars().take(300).collect();
    Status::invalid_argument(format!("invalid resource name `{name}`: expected `{want}`"))
}

/// Splits a name at the last position where a blob reference starts. The preceding segments form
/// the instance name, and must be neither empty nor reserved.
fn split<'a>(parts: &'a [&'a str], upload: bool) -> Option<(Resource, &'a [&'a str])> {
    for at in (0..parts.len()).rev() {
        let Some((mut blob, rest)) = blob_at(&parts[at..]) else { continue };
        let instance = if upload {
            let [instance @ .., "uploads", id] = &parts[..at] else { continue };
            if id.is_empty() {
                return None;
            }
            instance
        } else {
            &parts[..at]
        };
        let fine = |part: &&str| !part.is_empty() && !RESERVED.contains(part);
        blob.instance = instance.join("/");
        return instance.iter().all(fine).then_some((blob, rest));
    }
    None
}

/// Path segments that are not allowed in an instance name.
const RESERVED: [&str; 7] = [
    "blobs",
    "uploads",
    "actions",
    "actionResults",
    "operations",
    "capabilities",
    "compressed-blobs",
];

/// Parses a blob reference at the start of `parts`. Returns the resource, with an empty instance
/// name, and the remaining segments.
fn blob_at<'a>(parts: &'a [&'a str]) -> Option<(Resource, &'a [&'a str])> {
    let (zstd, parts) = match parts {
        ["blobs", rest @ ..] => (false, rest),
        ["compressed-blobs", "zstd", rest @ ..] => (true, rest),
        _ => return None,
    };
    let (function, parts) = match parts {
        ["blake3", rest @ ..] => (DigestFunction::Blake3, rest),
        // The canonical form omits the function name for SHA-256, but some clients include it.
        ["sha256", rest @ ..] => (DigestFunction::Sha256, rest),
        _ => (DigestFunction::Sha256, parts),
    };
    let [hash, size, rest @ ..] = parts else { return None };
    // Reuse the digest parser, which rejects a size with a sign or leading zeros.
    let digest: Digest = format!("{hash}/{size}").parse().ok()?;
    Some((Resource { instance: String::new(), function, digest, zstd }, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "abababababababababababababababababababababababababababababababab";

    fn read(name: &str) -> Option<(String, DigestFunction, u64, bool)> {
        let name = name.replace("HASH", HASH);
        let resource = Resource::parse_read(&name).ok()?;
        assert_eq!(resource.digest.hash, [0xab; 32]);
        Some((resource.instance, resource.function, resource.digest.size, resource.zstd))
    }

    fn write(name: &str) -> Option<(String, DigestFunction, bool)> {
        let resource = Resource::parse_write(&name.replace("HASH", HASH)).ok()?;
        Some((resource.instance, resource.function, resource.zstd))
    }

    #[test]
    fn names_are_read_from_the_right() {
        use DigestFunction::{Blake3, Sha256};
        let instance = |name: &str| name.to_owned();
        assert_eq!(read("blobs/HASH/7"), Some((instance(""), Sha256, 7, false)));
        assert_eq!(read("a/b/blobs/blake3/HASH/7"), Some((instance("a/b"), Blake3, 7, false)));
        assert_eq!(
            read("a/compressed-blobs/zstd/blake3/HASH/0"),
            Some((instance("a"), Blake3, 0, true))
        );
        assert_eq!(
            write("a/b/uploads/u-1/blobs/HASH/7/foo.c/blobs"),
            Some((instance("a/b"), Sha256, false))
        );
        assert_eq!(
            write("uploads/u/compressed-blobs/zstd/blake3/HASH/7"),
            Some((instance(""), Blake3, true))
        );
    }

    #[test]
    fn other_names_are_refused() {
        for name in [
            "",
            "blobs",
            "/blobs/HASH/7",
            "a//blobs/HASH/7",
            "blobs/HASH",
            "blobs/HASH/7/",
            "blobs/HASH/7/x",
            "blobs/HASH/-7",
            "blobs/HASH/+7",
            "blobs/HASH/07",
            "blobs/hash/7",
            "blobs/md5/HASH/7",
            "actions/blobs/HASH/7",
            "compressed-blobs/deflate/HASH/7",
            "uploads/u/blobs/HASH/7",
        ] {
            assert_eq!(read(name), None, "{name}");
        }
        for name in ["blobs/HASH/7", "uploads/blobs/HASH/7", "uploads//blobs/HASH/7"] {
            assert_eq!(write(name), None, "{name}");
        }
    }
}
