//! Makes the ports that a job's containers publish on the host available in the job's network.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bollard::Docker;
use bollard::models::PortMap;
use tokio::sync::{Mutex, Notify};

use crate::containers::engine_api::errors::is_missing;
use crate::network::{Forward, JobNetwork, Transport};

/// Interval between checks for containers that exited or restarted without a request from the job.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A port number, and whether the protocol is UDP instead of TCP.
type Port = (u16, bool);

/// Published ports, each with the host address that serves it.
type Targets = BTreeMap<Port, IpAddr>;

/// The published ports of one job's running containers.
#[derive(Debug)]
pub(super) struct PublishedPorts {
    network: JobNetwork,
    state: Mutex<State>,
    container_added: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The running containers that have published ports, by ID.
    containers: BTreeMap<String, Targets>,
    forwards: BTreeMap<(Port, IpAddr), Forward>,
}

impl PublishedPorts {
    pub(super) fn new(network: JobNetwork) -> Self {
        Self { network, state: Mutex::default(), container_added: Notify::new() }
    }

    /// Forwards the ports of a container that has just started, until it stops. Returns a warning
    /// for each port that cannot be forwarded.
    pub(super) async fn add(&self, engine: &Docker, name: &str) -> Vec<String> {
        if !self.network.is_own() {
            return Vec::new();
        }
        let inspected = engine.inspect_container(name, None).await.ok();
        let Some(id) = inspected.and_then(|container| container.id) else { return Vec::new() };
        self.state.lock().await.containers.entry(id).or_default();
        self.container_added.notify_one();
        self.refresh(engine).await
    }

    /// Updates the forwarded ports to match the engine's state. Returns a warning for each port
    /// that cannot be forwarded; the next refresh tries that port again.
    pub(super) async fn refresh(&self, engine: &Docker) -> Vec<String> {
        let mut state = self.state.lock().await;
        for id in Vec::from_iter(state.containers.keys().cloned()) {
            let container = match engine.inspect_container(&id, None).await {
                Ok(container) => container,
                Err(error) if is_missing(&error) => Default::default(),
                Err(_) => continue,
            };
            let is_restarting = container.state.and_then(|it| it.restarting) == Some(true);
            // The engine lists no ports for a stopped container.
            let ports = container.network_settings.and_then(|settings| settings.ports);
            let targets = targets(ports.unwrap_or_default());
            if targets.is_empty() && !is_restarting {
                state.containers.remove(&id);
            } else {
                state.containers.insert(id, targets);
            }
        }
        let wanted = Targets::from_iter(state.containers.values().flat_map(Targets::clone));
        state.forwards.retain(|(port, address), _| wanted.get(port) == Some(address));
        let mut warnings = Vec::new();
        for key @ ((port, is_udp), address) in wanted {
            if state.forwards.contains_key(&key) {
                continue;
            }
            let transport = if is_udp { Transport::Udp } else { Transport::Tcp };
            match self.network.forward(port, transport, SocketAddr::new(address, port)).await {
                Ok(forward) => drop(state.forwards.insert(key, forward)),
                Err(error) => warnings.push(format!(
                    "cannot publish a container's port {port} in the job's network: {error}"
                )),
            }
        }
        warnings
    }

    /// Refreshes the ports periodically while any container has some. `engine` is called only after
    /// a container has been added.
    pub(super) async fn watch<'a>(&self, engine: impl Fn() -> Option<&'a Docker>) -> Infallible {
        loop {
            self.container_added.notified().await;
            let Some(engine) = engine() else { continue };
            while !self.state.lock().await.containers.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
                self.refresh(engine).await;
            }
        }
    }
}

/// Returns the host address of each published TCP and UDP port. IPv4 is preferred.
fn targets(ports: PortMap) -> Targets {
    let mut targets = Targets::new();
    for (container_port, bindings) in ports {
        let is_udp = match container_port.split_once('/').map(|(_, protocol)| protocol) {
            Some("udp") => true,
            Some("tcp") | None => false,
            Some(_) => continue,
        };
        for binding in bindings.into_iter().flatten() {
            let Some(port) = binding.host_port.and_then(|port| port.parse().ok()) else { continue };
            let address = match binding.host_ip.and_then(|address| address.parse().ok()) {
                None | Some(IpAddr::V4(Ipv4Addr::UNSPECIFIED)) => Ipv4Addr::LOCALHOST.into(),
                Some(IpAddr::V6(Ipv6Addr::UNSPECIFIED)) => Ipv6Addr::LOCALHOST.into(),
                Some(address) => address,
            };
            let target = targets.entry((port, is_udp)).or_insert(address);
            *target = address.min(*target);
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wildcard_bindings_are_reached_on_the_loopback_interface() {
        let binding = |address, port| json!({"HostIp": address, "HostPort": port});
        let ports = json!({
            "80/tcp": [binding("::", "1"), binding("0.0.0.0", "1"), binding("::", "2")],
            "53/udp": [binding("127.0.0.2", "1")],
            "9/sctp": [binding("", "3")],
            "443/tcp": null,
        });
        let expected = [((1, false), "127.0.0.1"), ((1, true), "127.0.0.2"), ((2, false), "::1")];
        let expected = expected.map(|(port, address)| (port, address.parse().unwrap()));
        assert_eq!(targets(serde_json::from_value(ports).unwrap()), Targets::from(expected));
    }
}
