//! Binds and proxies Unix sockets in a job's directories, whose paths may exceed the length limit
//! for sockets.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::OFlag;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use crate::exec::workspace::Workspace;

/// Delay before accepting connections again after an error.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns a short alias for `socket` under `/proc/self/fd`. The alias is valid while the returned
/// directory handle stays open.
pub(crate) fn short_socket_path(socket: &Path) -> io::Result<(File, PathBuf)> {
    // `O_PATH` works on a directory that the user may traverse but not list.
    let path = OFlag::O_PATH.bits();
    let folder =
        OpenOptions::new().read(true).custom_flags(path).open(socket.parent().unwrap_or(socket))?;
    let inside = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    Ok((folder, inside.join(socket.file_name().unwrap_or_default())))
}

/// Binds a socket in the job's shared directory and makes it accessible to the job's user. Returns
/// the socket's host path and the listener.
pub(crate) fn listen_in(workspace: &Workspace, name: &str) -> io::Result<(PathBuf, UnixListener)> {
    let socket = workspace.host_path(&workspace.shared_file(name));
    let (_folder, place) = short_socket_path(&socket)?;
    // An earlier job in the slot may have left a socket with this name.
    let _ = fs::remove_file(&place);
    let listener = UnixListener::bind(place)?;
    if let Some((_, group)) = workspace.user() {
        // Grant access through the group, because root in a container may be a different user on
        // the host.
        chown(&socket, None, Some(group))?;
        fs::set_permissions(&socket, Permissions::from_mode(0o660))?;
    }
    Ok((socket, listener))
}

/// Accepts connections forever, and proxies each to a stream from `connect`.
pub(crate) async fn serve<S, F>(
    listener: UnixListener,
    connections_max: usize,
    connect: impl Fn() -> F,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = io::Result<S>> + Send + 'static,
{
    let proxy = move |mut inside: UnixStream| {
        let outside = connect();
        async move {
            if let Ok(mut outside) = outside.await {
                let _ = tokio::io::copy_bidirectional(&mut inside, &mut outside).await;
            }
        }
    };
    accept(listener, connections_max, proxy).await;
}

/// Accepts connections forever, and runs `handle` for each in its own task.
pub(crate) async fn accept<F>(
    listener: UnixListener,
    connections_max: usize,
    handle: impl Fn(UnixStream) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= connections_max {
            connections.join_next().await;
        }
        let Ok((client, _)) = listener.accept().await else {
            // The process has probably run out of file descriptors.
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        connections.spawn(handle(client));
    }
}
