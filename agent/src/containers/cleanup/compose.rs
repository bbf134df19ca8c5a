//! Removes the resources that a job created with `docker compose`. Each job has its own Compose
//! project, which is removed when the job ends.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::time::Duration;

use bollard::Docker;
use bollard::query_parameters::{
    ListImagesOptionsBuilder, ListVolumesOptionsBuilder, RemoveImageOptions, RemoveVolumeOptions,
};

use super::compose_project::{ComposeProjects, name_prefix};
use crate::containers::engine_api::container_handle::ContainerHandle;
use crate::containers::engine_api::list::{ListedContainer, labelled, networks};
use crate::containers::engine_api::network;
use crate::containers::image::eviction::TrackedImages;

/// The label in which Compose records a resource's project.
const LABEL: &str = "com.docker.compose.project";

/// The tag that Docker reports for an untagged image.
const UNTAGGED: &str = "<none>:<none>";

/// Timeout for listing a project's resources. It is short because most jobs never use the engine.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes a project's containers, networks, volumes and images. Returns false if some may remain.
pub(crate) async fn remove(
    engine: &Docker,
    socket: &Path,
    images: &TrackedImages,
    project: &str,
) -> bool {
    let label = format!("{LABEL}={project}");
    let filters = HashMap::from([("label", vec![label.as_str()])]);
    let volumes = ListVolumesOptionsBuilder::default().filters(&filters).build();
    let built = ListImagesOptionsBuilder::default().filters(&filters).build();
    let listed = async {
        tokio::try_join!(
            labelled(socket, &label),
            networks(engine, &label),
            engine.list_volumes(Some(volumes)),
            engine.list_images(Some(built)),
        )
    };
    let Ok(Ok((containers, networks, volumes, built))) =
        tokio::time::timeout(LIST_TIMEOUT, listed).await
    else {
        tracing::warn!("cannot list the resources left by the job's `docker compose`");
        return false;
    };
    let mut is_gone = true;
    for ListedContainer { id, .. } in containers {
        is_gone &= ContainerHandle { engine: engine.clone(), id }.remove().await;
    }
    for id in networks.into_iter().filter_map(|it| it.id) {
        is_gone &= network::remove(engine, &id).await;
    }
    for volume in volumes.volumes.unwrap_or_default() {
        let removed = engine.remove_volume(&volume.name, None::<RemoveVolumeOptions>).await;
        if let Err(error) = removed {
            tracing::warn!(%error, volume = volume.name, "cannot remove the job's volume");
            is_gone = false;
        }
    }
    for image in built {
        let tags = image.repo_tags.into_iter().filter(|tag| tag != UNTAGGED);
        let (own, others): (Vec<_>, Vec<_>) = tags.partition(|tag| tag.contains(project));
        // Keep tags that Compose did not generate, because a step added them explicitly and they
        // may be used again. Track them for eviction instead.
        others.iter().for_each(|name| images.record_use(name, true));
        let names = if others.is_empty() { vec![image.id] } else { own };
        for name in names {
            if let Err(error) = engine.remove_image(&name, None::<RemoveImageOptions>, None).await {
                tracing::warn!(%error, image = name, "cannot remove the job's image");
            }
        }
    }
    is_gone
}

/// Removes the Compose projects of this agent's finished jobs. `folder` is the ID of the agent's
/// data directory. Returns false if some resources may remain.
pub(crate) async fn sweep(
    engine: &Docker,
    socket: &Path,
    images: &TrackedImages,
    folder: &str,
    projects: &ComposeProjects,
) -> bool {
    let listed = tokio::try_join!(labelled(socket, LABEL), networks(engine, LABEL));
    let Ok((containers, networks)) = listed else { return false };
    let labels = containers.into_iter().map(|it| it.labels);
    let labels = labels.chain(networks.into_iter().map(|it| it.labels)).flatten();
    let names = labels.filter_map(|mut labels| labels.remove(LABEL));
    let is_left = |name: &String| name.starts_with(&name_prefix(folder)) && !projects.is_live(name);
    let mut is_gone = true;
    for name in names.filter(is_left).collect::<BTreeSet<String>>() {
        is_gone &= remove(engine, socket, images, &name).await;
    }
    is_gone
}
