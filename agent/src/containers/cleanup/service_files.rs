//! Restores the ownership of files that services wrote into a job's directories. An agent that is
//! not root could not otherwise delete those files.

use bollard::Docker;
use nix::unistd::geteuid;

use crate::containers::container::ContainerSpec;
use crate::containers::image::pull::LocalImage;
use crate::containers::spec::options::Options;
use crate::containers::{Containers, mount, text};
use crate::exec::workspace::Workspace;

/// Whether a container with these options can create files in the job's directories that the agent
/// cannot delete.
pub(crate) fn may_leave_files(options: &Options, workspace: &Workspace) -> bool {
    let host = options.body.host_config.iter();
    let binds = host.clone().flat_map(|host| host.binds.iter().flatten());
    let mounts =
        host.flat_map(|host| host.mounts.iter().flatten()).filter_map(|it| it.source.as_ref());
    let root = text(workspace.root());
    !geteuid().is_root() && binds.chain(mounts).any(|from| from.starts_with(&root))
}

/// Changes the owner of the job's files to the agent's user, from a temporary container of the
/// local `image`. Returns false if that container may still exist.
pub(crate) async fn restore_ownership(
    containers: &Containers,
    engine: &Docker,
    image: &LocalImage,
    workspace: &Workspace,
) -> bool {
    let mut blueprint =
        ContainerSpec::new(image, Options::default(), (Some("none"), std::iter::empty()));
    blueprint.body.networking_config = None;
    blueprint.mounts = vec![mount(workspace.root(), &text(workspace.root()))];
    match containers.start_supervised(engine, blueprint).await {
        Ok(mut container) => {
            container.chown_directories(&[workspace.root().to_owned()]).await;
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
