//! The agent's access to the namespaces of a running job.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use nix::fcntl::OFlag;
use socket2::{Domain, Protocol, Socket, Type};
use steading_base::blocking;

use super::channel::{Channel, Reply, Request};
use super::spec::{Network, Overlay, Spec};

/// A handle to a job's namespaces. Clones share the open descriptors, which keep the job's mounts
/// and network interfaces alive, so drop all of them when the job ends.
#[derive(Clone, Debug)]
pub struct Namespaces(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    init: u32,
    control: PathBuf,
    root: File,
    network: Option<File>,
    overlays: Vec<Overlay>,
}

impl Namespaces {
    pub(crate) fn open(spec: &Spec, init: u32, overlays: Vec<Overlay>) -> io::Result<Self> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY;
        let root = File::options()
            .read(true)
            .custom_flags(flags.bits())
            .open(format!("/proc/{init}/root"))?;
        let network = (spec.network != Network::Host)
            .then(|| File::open(format!("/proc/{init}/ns/net")))
            .transpose()?;
        let control = spec.dir.join(super::CONTROL_SOCKET);
        Ok(Self(Arc::new(Inner { init, control, root, network, overlays })))
    }

    /// Returns the host's process ID of the job's init process, which is in all of the job's
    /// namespaces and exits with them.
    pub fn init(&self) -> u32 {
        self.0.init
    }

    /// Returns the job's root directory, opened with `O_PATH`.
    pub fn root(&self) -> BorrowedFd<'_> {
        self.0.root.as_fd()
    }

    /// Returns the job's network namespace, or `None` if the job uses the host's network.
    pub fn network(&self) -> Option<BorrowedFd<'_>> {
        self.0.network.as_ref().map(File::as_fd)
    }

    /// Lists the directories in which the job's changes are discarded.
    pub fn overlays(&self) -> &[Overlay] {
        &self.0.overlays
    }

    /// Creates an unbound socket in the job's network. This works without privileges, unlike
    /// entering the network namespace.
    ///
    /// # Errors
    ///
    /// The job has ended, or the kernel does not support such a socket.
    pub async fn socket(
        &self,
        domain: Domain,
        kind: Type,
        protocol: Option<Protocol>,
    ) -> io::Result<Socket> {
        let this = self.clone();
        let create = move || this.socket_blocking(domain, kind, protocol);
        blocking(create).await.map_err(io::Error::other)?
    }

    /// Like [`Self::socket`], but blocks until the job's init process has replied.
    pub(crate) fn socket_blocking(
        &self,
        domain: Domain,
        kind: Type,
        protocol: Option<Protocol>,
    ) -> io::Result<Socket> {
        let request = Request::Socket {
            domain: domain.into(),
            kind: kind.into(),
            protocol: protocol.map(Into::into),
        };
        let channel = Channel::connect(&self.0.control)?;
        channel.set_timeout(super::REPLY_TIMEOUT)?;
        channel.send(&request, &[])?;
        let (reply, mut fds) = channel.receive::<Reply>()?;
        reply.into_result()?;
        fds.pop().map(Socket::from).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}
