//! Parses and binds the `--listen` addresses of a coordinator.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use steading_proto::endpoint::Endpoint;
use steading_proto::tls;
use tokio::net::{TcpListener, UnixListener, UnixStream};

use crate::ui::exit::Failure;

/// Permissions of the Unix socket. Connecting requires write permission, so only the owner and
/// group can connect.
const SOCKET_MODE: u32 = 0o660;

/// A bound socket and the kind of connection that it serves.
pub(super) enum Listener {
    Unix(UnixListener),
    Tcp(TcpListener),
    Tls(TcpListener),
}

/// Binds the address, and returns the endpoint that clients can use together with the listener.
pub(super) async fn bind(address: &Address) -> Result<(String, Listener), Failure> {
    let (listener, wanted) = match address {
        Address::Unix(path) => {
            let path = std::path::absolute(path)?;
            let listener = bind_unix(&path).await?;
            return Ok((format!("unix:{}", path.display()), Listener::Unix(listener)));
        }
        Address::Loopback(address) => (TcpListener::bind(address).await, address.to_string()),
        Address::Tls(authority) => (TcpListener::bind(authority).await, authority.to_string()),
    };
    let listener = listener.with_context(|| format!("cannot listen on {wanted}"))?;
    let bound = listener.local_addr()?;
    Ok(match address {
        Address::Tls(_) => (format!("https://{bound}"), Listener::Tls(listener)),
        Address::Unix(_) | Address::Loopback(_) => {
            (format!("http://{bound}"), Listener::Tcp(listener))
        }
    })
}

/// Binds a Unix socket, replacing a stale socket on which no process is listening.
async fn bind_unix(path: &Path) -> Result<UnixListener, Failure> {
    if path.exists() {
        if UnixStream::connect(path).await.is_ok() {
            return Err(Failure::usage(format!(
                "another process is already listening on `{}`",
                path.display()
            )));
        }
        // Delete a socket left by a killed process. Any other kind of file is kept, and `bind` then
        // fails.
        let socket = std::fs::symlink_metadata(path)
            .is_ok_and(|meta| std::os::unix::fs::FileTypeExt::is_socket(&meta.file_type()));
        if socket {
            std::fs::remove_file(path)
                .with_context(|| format!("cannot remove the old socket `{}`", path.display()))?;
        }
    }
    let failed = || format!("cannot listen on `{}`", path.display());
    let listener = UnixListener::bind(path).with_context(failed)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(SOCKET_MODE))
        .with_context(failed)?;
    Ok(listener)
}

/// A validated listen address. Addresses without mTLS are restricted to this machine.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Address {
    Unix(PathBuf),
    Loopback(SocketAddr),
    /// `HOST:PORT`, served with mTLS.
    Tls(String),
}

impl Address {
    pub(super) fn parse(text: &str, insecure_loopback: bool) -> Result<Self, Failure> {
        if let Ok(Endpoint::Unix(path)) = text.parse() {
            return Ok(Self::Unix(path));
        }
        if text.starts_with("https://") {
            return tls::authority(text).map(Self::Tls).map_err(Failure::usage);
        }
        let address = text.strip_prefix("http://").unwrap_or(text);
        let Ok(address) = address.parse::<SocketAddr>() else {
            return Err(Failure::usage(format!(
                "invalid listen address `{text}`\n  \
                 hint: use https://HOST:PORT, unix:PATH or 127.0.0.1:PORT"
            )));
        };
        if !address.ip().is_loopback() {
            return Err(Failure::usage(format!(
                "cannot listen on `{text}` without TLS, because it is not a loopback address\n  \
                 hint: use https://HOST:PORT, unix:PATH or 127.0.0.1:PORT"
            )));
        }
        if !insecure_loopback {
            return Err(Failure::usage(format!(
                "listening on `{text}` would let every user of this machine connect\n  \
                 hint: listen on unix:PATH, or pass --insecure-loopback"
            )));
        }
        Ok(Self::Loopback(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_requires_unix_socket_or_explicit_loopback() {
        check("unix:/run/s", false, "Unix(\"/run/s\")");
        check("unix:rel", false, "Unix(\"rel\")");
        check("127.0.0.1:0", true, "Loopback(127.0.0.1:0)");
        check("http://[::1]:7", true, "Loopback([::1]:7)");
        check("127.0.0.1:0", false, "every user");
        check("0.0.0.0:7", true, "not a loopback address");
        check("https://0.0.0.0:7000", false, "Tls(\"0.0.0.0:7000\")");
        check("https://farm", false, "invalid endpoint");
        check("localhost", true, "invalid listen address");
        check("unix:", true, "invalid listen address");
    }

    #[tokio::test]
    async fn stale_socket_is_replaced_but_regular_file_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        drop(bind_unix(&path).await.unwrap());
        let held = bind_unix(&path).await.unwrap();
        assert!(bind_unix(&path).await.is_err());
        drop(held);
        let file = dir.path().join("file");
        std::fs::write(&file, "kept").unwrap();
        assert!(bind_unix(&file).await.is_err());
        assert_eq!(std::fs::read(&file).unwrap(), b"kept");
    }

    fn check(text: &str, insecure_loopback: bool, want: &str) {
        let got = match Address::parse(text, insecure_loopback) {
            Ok(address) => format!("{address:?}"),
            Err(error) => error.to_string(),
        };
        assert!(got.contains(want), "{text}: {got}");
    }
}
