//! What services wrote into a job's folders, for an agent that is not root and could not remove it.

use bollard::Docker;
use nix::unistd::geteuid;

use super::container::Blueprint;
use super::engine::About;
use super::options::Options;
use super::{Containers, mount, text};
use crate::workspace::Workspace;

/// Whether the agent has to ask for the job's files after a container with these options.
pub(super) fn may_leave_files(options: &Options, workspace: &Workspace) -> bool {
    let host = options.body.host_config.iter();
    let binds = host.clone().flat_map(|host| host.binds.iter().flatten());
    let mounts =
        host.flat_map(|host| host.mounts.iter().flatten()).filter_map(|it| it.source.as_ref());
    let root = text(workspace.root());
    !geteuid().is_root() && binds.chain(mounts).any(|from| from.starts_with(&root))
}

/// Gives them to the agent, in a container of an image that is here. False: the engine may have that still.
pub(super) async fn give_back(
    containers: &Containers,
    engine: &Docker,
    image: &About,
    workspace: &Workspace,
) -> bool {
    let mut blueprint =
        Blueprint::new(image, Options::default(), (Some("none"), std::iter::empty()));
    blueprint.body.networking_config = None;
    blueprint.mounts = vec![mount(workspace.root(), &text(workspace.root()))];
    match containers.make(engine, blueprint).await {
        Ok(mut container) => {
            container.give_folders(&[workspace.root().to_owned()]).await;
            container.remove().await
        }
        Err(error) => {
            tracing::warn!(
                why = error.message,
                "cannot restore ownership of the files that a service created in the job's \
                 directories"
            );
            true
        }
    }
}
