//! Keeps the coordinators that an agent has learned of over its restarts: those that it was told may all
//! have been replaced meanwhile, and nothing shows that while it runs.

use std::path::{Path, PathBuf};

use steading_base::{blocking, replace};

use super::Cluster;

/// In the agent's data folder: a line with those that it was told, then a line for each that it knew.
const FILE: &str = "coordinators";

/// What an agent knew when it last ran.
#[derive(Debug)]
pub struct Remembered {
    path: PathBuf,
    told: String,
    /// Those that it is told, and the others. None of these where it was told others then: whoever
    /// says so may mean another farm.
    pub endpoints: Vec<String>,
}

impl Remembered {
    /// What cannot be read was not remembered.
    pub fn read(data_dir: &Path, told: &[String]) -> Self {
        let (path, mut endpoints, told) = (data_dir.join(FILE), told.to_vec(), told.join(","));
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let mut lines = text.lines();
        if lines.next() == Some(&told) {
            let others = lines.map(str::to_owned).filter(|it| !endpoints.contains(it));
            endpoints.extend(Vec::from_iter(others));
        }
        Self { path, told, endpoints }
    }

    /// Tells them to the cluster at once. What is answered notes what that learns from then on, and never ends.
    pub fn keep(self, cluster: Cluster) -> impl Future<Output = ()> {
        cluster.learn(&self.endpoints);
        let mut changes = cluster.shared.endpoints.subscribe();
        async move {
            while changes.changed().await.is_ok() {
                let (path, text) =
                    (self.path.clone(), format!("{}\n{}\n", self.told, cluster.known().join("\n")));
                if let Ok(Err(error)) = blocking(move || replace(&path, text.as_bytes())).await {
                    tracing::warn!(%error, "the coordinators are not noted for the next start");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_told_other_coordinators_forgets_those_of_before() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "a\na\nb\n").unwrap();
        let read = |told: &str| Remembered::read(dir.path(), &[told.to_owned()]).endpoints;
        assert_eq!(read("a"), ["a", "b"]);
        assert_eq!(read("c"), ["c"]);
    }
}
