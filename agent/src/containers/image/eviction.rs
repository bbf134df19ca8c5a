//! Tracks the images that this agent pulled, and evicts the least recently used image to free disk
//! space. The agent never removes images that it does not track.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bollard::Docker;
use bollard::query_parameters::RemoveImageOptions;

use crate::containers::Containers;
use crate::containers::engine_api::errors::is_missing;

/// An image that was requested this recently is not evicted, because a job may be about to use it.
const EVICTION_GRACE: Duration = Duration::from_secs(600);

/// A directory with one marker file per image. The file's modification time is the image's last
/// use.
#[derive(Debug)]
pub(crate) struct TrackedImages {
    dir: PathBuf,
}

impl TrackedImages {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.join("images") }
    }

    /// Whether this agent has pulled an image of this name.
    pub(crate) fn has_pulled(&self, image: &str) -> bool {
        self.marker_path(image).exists()
    }

    fn marker_path(&self, image: &str) -> PathBuf {
        self.dir.join(blake3::hash(image.as_bytes()).to_hex().as_str())
    }

    /// Records that a job uses `image`. An untracked image becomes tracked only if `is_pulled` is
    /// set. Write errors do not fail the job; at worst, the image is never evicted.
    pub(crate) fn record_use(&self, image: &str, is_pulled: bool) {
        let path = self.marker_path(image);
        if !is_pulled && !path.exists() {
            return;
        }
        let noted = fs::create_dir_all(&self.dir).and_then(|()| fs::write(&path, image));
        if let Err(error) = noted {
            tracing::warn!(
                %error,
                image,
                "cannot record the use of the image, so it may never be cleaned up"
            );
        }
    }

    /// Removes the least recently used image. Returns false if no image can be removed.
    pub(crate) async fn remove_oldest(&self, engine: &Docker) -> bool {
        let until = SystemTime::now() - EVICTION_GRACE;
        for (_, path) in self.older(until).unwrap_or_default() {
            let Ok(image) = fs::read_to_string(&path) else { continue };
            match engine.remove_image(&image, None::<RemoveImageOptions>, None).await {
                Ok(_) => {
                    tracing::info!(image, "removed an image to free disk space");
                    let _ = fs::remove_file(path);
                    return true;
                }
                Err(error) if is_missing(&error) => drop(fs::remove_file(path)),
                // A container is probably using the image.
                Err(error) => tracing::debug!(%error, image, "cannot remove the image"),
            }
        }
        false
    }

    /// Returns the marker files last used before `until`, oldest first.
    fn older(&self, until: SystemTime) -> io::Result<Vec<(SystemTime, PathBuf)>> {
        let mut all = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            all.push((entry.metadata()?.modified()?, entry.path()));
        }
        all.retain(|(wanted, _)| *wanted < until);
        all.sort();
        Ok(all)
    }

    /// Whether the engine stores images on the same file system as the agent's data directory.
    pub(crate) async fn share_disk(&self, engine: &Docker) -> bool {
        let Ok(about) = engine.info().await else { return false };
        let disk = |path: &Path| File::open(path).and_then(|folder| folder.metadata()).ok();
        let of_engine = about.docker_root_dir.and_then(|root| disk(Path::new(&root)));
        of_engine.zip(disk(&self.dir)).is_some_and(|(one, other)| one.dev() == other.dev())
    }
}

impl Containers {
    /// Removes the least recently used image, if that frees space on the agent's disk. Returns
    /// false if nothing was removed.
    pub(crate) async fn evict_image(&self) -> bool {
        let Ok((engine, _)) = self.connect().await else { return false };
        let images = &self.0.images;
        images.share_disk(&engine).await && images.remove_oldest(&engine).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_least_recently_used_first_and_never_untracked_images() {
        let dir = tempfile::tempdir().unwrap();
        let images = TrackedImages::new(dir.path());
        let hour = |hours: u64| SystemTime::now() - Duration::from_secs(3600 * hours);
        let date = |image: &str, at: SystemTime| {
            let name = blake3::hash(image.as_bytes()).to_hex();
            let file = File::options().write(true).open(images.dir.join(name.as_str())).unwrap();
            file.set_modified(at).unwrap();
        };
        images.record_use("made here", false);
        for (image, hours) in [("a", 2), ("b", 3), ("c", 1), ("new", 0)] {
            images.record_use(image, true);
            date(image, hour(hours));
        }
        let left = || {
            let older = images.older(SystemTime::now() - EVICTION_GRACE).unwrap();
            older.into_iter().map(|(_, path)| fs::read_to_string(path).unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(left(), ["b", "a", "c"]);
        images.record_use("b", false);
        assert_eq!(left(), ["a", "c"]);
    }
}
