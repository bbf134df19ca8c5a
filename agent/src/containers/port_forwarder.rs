//! Forwards ports on a container's loopback interface to the machine's loopback interface or to a
//! service of the job.
//!
//! A process in the container listens on each port. To reach the machine, for example the agent's
//! cache service, that process connects to a Unix socket in the job's directory, and the agent
//! forwards the connection. The socket works regardless of firewalls and the container's network.

use std::ffi::{OsStr, OsString};
use std::io;
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::thread;

use tokio::task::JoinSet;

use super::container::Container;
use super::engine_api::container_handle::OPERATION_TIMEOUT;
use super::engine_api::unix_socket::{listen_in, serve, short_socket_path};
use super::text;
use crate::exec::workspace::Workspace;

/// The hidden subcommand. `TARGET PORT` binds the port, starts the forwarding process and exits.
/// `TARGET` alone is the forwarding process, which receives the listener as its standard input. The
/// target is a socket path or `HOST:PORT`.
pub(crate) const SUB_COMMAND: &str = "__door";

/// Maximum number of concurrent connections. This matches the limit of the agent's service behind
/// the port.
const CONNECTIONS_MAX: usize = 512;

pub(crate) fn main(arguments: &[OsString]) -> ExitCode {
    let done = match arguments {
        [place] => forward_connections(place),
        [place, port] => open(&port.to_string_lossy(), place),
        _ => return ExitCode::FAILURE,
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("port forwarder failed: {error}");
            ExitCode::FAILURE
        }
    }
}

fn open(port: &str, place: &OsString) -> io::Result<()> {
    let port: u16 = port.parse().map_err(io::Error::other)?;
    let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
        // The container uses the host's network, so the service is already reachable on this port.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Ok(()),
        listener => OwnedFd::from(listener?),
    };
    let mut keeper = Command::new("/proc/self/exe");
    keeper.arg(SUB_COMMAND).arg(place).stdin(listener);
    keeper.stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
}

fn forward_connections(place: &OsStr) -> io::Result<()> {
    let listener = TcpListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let socket =
        Path::new(place).is_absolute().then(|| short_socket_path(Path::new(place))).transpose()?;
    loop {
        let (inside, _) = listener.accept()?;
        let outside = match &socket {
            Some((_folder, socket)) => UnixStream::connect(socket),
            // Wrap the TCP socket in a `UnixStream`, because copying works the same on any stream
            // socket.
            None => {
                TcpStream::connect(&*place.to_string_lossy()).map(OwnedFd::from).map(Into::into)
            }
        };
        if let Ok(outside) = outside {
            thread::spawn(move || join(&inside, &outside));
        }
    }
}

/// Copies data in both directions until both sides have closed.
fn join(inside: &TcpStream, outside: &UnixStream) {
    thread::scope(|scope| {
        scope.spawn(|| {
            let _ = io::copy(&mut &*inside, &mut &*outside);
            let _ = outside.shutdown(Shutdown::Write);
        });
        let _ = io::copy(&mut &*outside, &mut &*inside);
        let _ = inside.shutdown(Shutdown::Write);
    });
}

impl Container {
    /// Forwards `port` on the container's loopback interface to `place`, which is `HOST:PORT` or a
    /// socket path.
    pub(super) async fn forward_port(&mut self, port: u16, place: &str) -> Result<(), String> {
        self.run_stead(&[SUB_COMMAND, place, &port.to_string()], OPERATION_TIMEOUT).await.map(drop)
    }

    /// Forwards `port` on the container's loopback interface to the same port on the host's
    /// loopback interface.
    pub(crate) async fn forward_to_host(
        &mut self,
        port: u16,
        workspace: &Workspace,
    ) -> io::Result<()> {
        if self.forwarded_ports.iter().any(|(open, _)| *open == port) {
            return Ok(());
        }
        // Each combination of container and port has its own socket.
        let (socket, listener) = listen_in(workspace, &format!("door-{}-{port}", self.id()))?;
        let mut serving = JoinSet::new();
        let connect = move || tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port));
        serving.spawn(serve(listener, CONNECTIONS_MAX, connect));
        self.forward_port(port, &text(&socket)).await.map_err(io::Error::other)?;
        self.forwarded_ports.push((port, serving));
        Ok(())
    }
}
