//! Sockets in a job's folders, whose paths may be long, and who is passed on from them.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::OFlag;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use crate::workspace::Workspace;

/// How long nobody is let in after that went wrong.
const ACCEPT_REST: Duration = Duration::from_millis(100);

/// A path for the socket that is never too long for one, as long as its folder stays open.
pub(crate) fn short(socket: &Path) -> io::Result<(File, PathBuf)> {
    // Some may pass through it and not look.
    let path = OFlag::O_PATH.bits();
    let folder =
        OpenOptions::new().read(true).custom_flags(path).open(socket.parent().unwrap_or(socket))?;
    let inside = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    Ok((folder, inside.join(socket.file_name().unwrap_or_default())))
}

/// Listens at a socket among the job's shared files, open to its user. The path is the agent's.
pub(crate) fn listen_in(workspace: &Workspace, name: &str) -> io::Result<(PathBuf, UnixListener)> {
    let socket = workspace.outside(&workspace.shared_file(name));
    let (_folder, place) = short(&socket)?;
    let listener = UnixListener::bind(place)?;
    if let Some((_, group)) = workspace.user() {
        // Root there may be somebody else here.
        chown(&socket, None, Some(group))?;
        fs::set_permissions(&socket, Permissions::from_mode(0o660))?;
    }
    Ok((socket, listener))
}

/// Passes on whoever comes, for as long as anybody may.
pub(super) async fn serve<S, F>(
    listener: UnixListener,
    connections_max: usize,
    connect: impl Fn() -> F,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = io::Result<S>> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= connections_max {
            connections.join_next().await;
        }
        let Ok((mut inside, _)) = listener.accept().await else {
            // No more files may be open.
            tokio::time::sleep(ACCEPT_REST).await;
            continue;
        };
        let outside = connect();
        connections.spawn(async move {
            if let Ok(mut outside) = outside.await {
                let _ = tokio::io::copy_bidirectional(&mut inside, &mut outside).await;
            }
        });
    }
}
