//! Saves the discovered coordinator endpoints across agent restarts.
//!
//! All the coordinators in the agent's configuration may be replaced while the agent runs. Without
//! the saved endpoints, the agent could then reach no coordinator after a restart.

use std::path::Path;

use steading_base::{blocking, replace};

use super::Cluster;

/// File in the agent's data directory. The first line holds the farm ID and the configured
/// endpoints. Each further line holds one known endpoint.
const FILE: &str = "coordinators";

impl Cluster {
    /// Loads the saved endpoints, unless the farm or the configured endpoints have changed. Returns
    /// a future that saves every later change and never completes.
    pub fn persist_endpoints(
        &self,
        data_dir: &Path,
        farm: &str,
    ) -> impl Future<Output = ()> + use<> {
        let (path, head) =
            (data_dir.join(FILE), format!("{farm} {}\n", self.known_endpoints().join(",")));
        // Treat an unreadable file as empty.
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        self.learn(&Vec::from_iter(
            text.strip_prefix(&head).unwrap_or_default().lines().map(str::to_owned),
        ));
        let (cluster, mut changes) = (self.clone(), self.shared.endpoints.subscribe());
        async move {
            while changes.changed().await.is_ok() {
                let (path, text) =
                    (path.clone(), format!("{head}{}\n", cluster.known_endpoints().join("\n")));
                if let Ok(Err(error)) = blocking(move || replace(&path, text.as_bytes())).await {
                    tracing::warn!(
                        %error,
                        "cannot save the list of coordinators for the next start"
                    );
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn saved_endpoints_are_ignored_after_farm_or_configuration_changes() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "old unix:/a\nunix:/a\nunix:/b\n").unwrap();
        let known = |farm, told: &str| {
            let cluster =
                Cluster::new(vec![told.to_owned()], crate::cluster::connect::dial(None, false))
                    .unwrap();
            drop(cluster.persist_endpoints(dir.path(), farm));
            cluster.known_endpoints().join(" ")
        };
        assert_eq!(known("old", "unix:/a"), "unix:/a unix:/b");
        assert_eq!(known("new", "unix:/a"), "unix:/a");
        assert_eq!(known("old", "unix:/c"), "unix:/c");
    }
}
