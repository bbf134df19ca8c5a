//! Parses port mappings, and reserves host ports so that jobs that need the same port run one at a
//! time.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, PortBinding, PortMap};
use nix::unistd::geteuid;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of ports in one range.
const RANGE_MAX: u16 = 1_000;

/// A container port and its binding on the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Port {
    /// The container port and protocol, such as `5432/tcp`.
    container: String,
    /// The host port, or `None` for any free port.
    pub(crate) host: Option<u16>,
    /// The host address to bind, or an empty string for all addresses.
    ip: String,
}

/// Parses `[IP:][HOST:]CONTAINER[/PROTOCOL]`. Ports may be ranges.
///
/// # Errors
///
/// A message for the user that describes the expected format.
pub(crate) fn read(text: &str) -> Result<Vec<Port>, String> {
    let wrong = || format!("invalid port `{text}`: expected a value such as `5432` or `8080:80`");
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (rest, container) = ports.rsplit_once(':').unwrap_or(("", ports));
    let (ip, host) = rest.rsplit_once(':').unwrap_or(("", rest));
    let first_and_last = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
        (0..RANGE_MAX).contains(&last.checked_sub(first)?).then_some((first, last))
    };
    let (first, last) = first_and_last(container).ok_or_else(wrong)?;
    let hosts = match host {
        "" => None,
        host => {
            let (from, to) = first_and_last(host).ok_or_else(wrong)?;
            if to - from != last - first {
                return Err(wrong());
            }
            Some(from)
        }
    };
    let port = |port: u16| Port {
        container: format!("{port}/{}", protocol.to_ascii_lowercase()),
        host: hosts.map(|from| from + (port - first)),
        ip: ip.trim_matches(['[', ']']).to_owned(),
    };
    Ok((first..=last).map(port).collect())
}

impl Port {
    /// Exposes the port in `body`. With `publish`, also binds it on the host, for which the engine
    /// needs a separate entry.
    pub(crate) fn add_to(self, body: &mut ContainerCreateBody, publish: bool) {
        let Self { container, host, ip } = self;
        body.exposed_ports.get_or_insert_default().push(container.clone());
        if publish {
            let host_port = host.map_or_else(String::new, |port| port.to_string());
            let binding = PortBinding { host_ip: Some(ip), host_port: Some(host_port) };
            let all =
                body.host_config.get_or_insert_default().port_bindings.get_or_insert_default();
            all.entry(container).or_default().get_or_insert_default().push(binding);
        }
    }
}

/// Returns the fixed host ports in `bindings`.
pub(crate) fn fixed_host_ports(bindings: Option<&PortMap>) -> Vec<u16> {
    let all = bindings.into_iter().flat_map(|bindings| bindings.values().flatten().flatten());
    let ports = all.filter_map(|binding| binding.host_port.as_ref()?.parse().ok());
    // Port 0 lets the engine choose.
    ports.filter(|port| *port != 0).collect()
}

/// Returns the log line of a job that waits for `port`. `holder` is the other job's name, if it may
/// be shown.
pub(crate) fn waiting_message(port: u16, holder: Option<&str>) -> String {
    let holder = holder.map_or_else(|| "another job".to_owned(), |name| format!("job `{name}`"));
    format!("Waiting for port {port}, which is in use by {holder} on this machine")
}

/// Tracks which job holds each host port. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct PortReservations(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Maps each reserved port to the name of the job that holds it.
    taken: Mutex<BTreeMap<u16, String>>,
    released: Notify,
}

/// The host ports that one job holds. Dropping this value releases them.
#[derive(Debug)]
pub(crate) struct PortReservation {
    reservations: PortReservations,
    ports: Vec<u16>,
    /// Lock files that reserve the ports against other agents of the same user.
    _locks: Vec<File>,
}

/// Interval between attempts to reserve a port that another agent holds.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

impl PortReservations {
    /// Waits until all `ports` are free, and reserves them for the job `who`. No port is held while
    /// waiting, which prevents deadlocks. `wait` is called with the contested port and the name of
    /// its holder.
    pub(crate) async fn take(
        &self,
        mut ports: Vec<u16>,
        who: &str,
        mut wait: impl FnMut(u16, &str),
    ) -> PortReservation {
        // Remove duplicates, because locking a port twice would deadlock. A port can appear twice,
        // for TCP and UDP or for two addresses.
        ports.sort_unstable();
        ports.dedup();
        let mut told = false;
        loop {
            let given = self.0.released.notified();
            tokio::pin!(given);
            // Register before checking, so that a concurrent release is not missed.
            given.as_mut().enable();
            let first = {
                let mut taken = self.0.taken.lock();
                let first = ports.iter().find_map(|port| taken.get_key_value(port));
                let first = first.map(|(port, who)| (*port, who.clone()));
                if first.is_none() {
                    taken.extend(ports.iter().map(|port| (*port, who.to_owned())));
                }
                first
            };
            if let Some((port, other)) = first {
                wait(port, &other);
                given.await;
                continue;
            }
            let mut turn =
                PortReservation { reservations: self.clone(), ports, _locks: Vec::new() };
            match lock_all(&turn.ports, who) {
                Ok(locks) => {
                    turn._locks = locks;
                    return turn;
                }
                Err((port, other)) => {
                    if !std::mem::replace(&mut told, true) {
                        wait(port, &other);
                    }
                    ports = std::mem::take(&mut turn.ports);
                    self.0.taken.lock().retain(|port, _| !ports.contains(port));
                    self.0.released.notify_waiters();
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}

/// Locks `ports` against other agents of the same user, or returns a contested port and its holder.
/// If lock files cannot be created, the engine reports any conflict later.
fn lock_all(ports: &[u16], who: &str) -> Result<Vec<File>, (u16, String)> {
    let Some(folder) = ports.first().and_then(|_| lock_dir()) else { return Ok(Vec::new()) };
    let mut locks = Vec::new();
    for port in ports {
        let path = folder.join(port.to_string());
        let file = File::options().create(true).truncate(false).write(true).open(&path);
        let Ok(mut file) = file else { continue };
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            return Err((*port, fs::read_to_string(&path).unwrap_or_default()));
        }
        let _ = file.set_len(0).and_then(|()| file.write_all(who.as_bytes()));
        locks.push(file);
    }
    Ok(locks)
}

fn lock_dir() -> Option<PathBuf> {
    let user = geteuid().as_raw();
    let folder = std::env::temp_dir().join(format!("steading-ports-{user}"));
    let _ = DirBuilder::new().mode(0o700).create(&folder);
    let is_own = |about: fs::Metadata| about.is_dir() && about.uid() == user;
    fs::symlink_metadata(&folder).is_ok_and(is_own).then_some(folder)
}

impl Drop for PortReservation {
    fn drop(&mut self) {
        self.reservations.0.taken.lock().retain(|port, _| !self.ports.contains(port));
        self.reservations.0.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_as_docker_reads_them() {
        let said = |port: &Port| {
            format!(
                "{}<{}{}",
                port.container,
                port.ip,
                port.host.map_or(String::new(), |port| format!(":{port}"))
            )
        };
        for (text, want) in [
            ("5432", "5432/tcp<"),
            ("8080:80", "80/tcp<:8080"),
            ("53:53/UDP", "53/udp<:53"),
            ("127.0.0.1::80", "80/tcp<127.0.0.1"),
            ("[::1]:1:2", "2/tcp<::1:1"),
            ("7-8:1-2", "1/tcp<:7 2/tcp<:8"),
        ] {
            let ports = read(text).unwrap();
            assert_eq!(ports.iter().map(said).collect::<Vec<_>>().join(" "), want);
        }
        for wrong in ["", "http", "1-3:1-2", "2-1", "1:2:3:x", "99999"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn job_waits_for_a_reserved_port_and_learns_its_holder() {
        let turns = PortReservations::default();
        let first = turns.take(vec![1, 2], "first", |_, _| panic!("nobody has it")).await;
        drop(turns.take(vec![3, 6, 3], "other", |_, _| panic!("nobody has it")).await);
        let mut first = Some(first);
        let second = turns.take(vec![2, 4], "second", |port, who| {
            assert_eq!((port, who), (2, "first"));
            first.take();
        });
        drop(second.await);
        assert!(turns.0.taken.lock().is_empty() && first.is_none());
        // Another agent of the same user.
        let mut first =
            Some(PortReservations::default().take(vec![5], "elsewhere", |_, _| ()).await);
        let second = turns.take(vec![5], "second", |port, who| {
            assert_eq!((port, who), (5, "elsewhere"));
            first.take();
        });
        drop(second.await);
        assert!(turns.0.taken.lock().is_empty() && first.is_none());
    }
}
