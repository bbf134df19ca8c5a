//! Finds the URLs that would lead a job to its own loopback interface instead of the host.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use reqwest::Url;
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::name_files::NameFiles;

/// How long a job waits for a DNS answer about one of its servers.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

const LOCALHOST: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// The server that a URL names.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Server {
    host: String,
    port: u16,
    has_default_port: bool,
}

/// The loopback addresses at which a job looks for a server, and the server's real addresses.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) in_job: Vec<SocketAddr>,
    pub(super) on_host: Vec<SocketAddr>,
}

impl Route {
    pub(super) fn localhost(port: u16) -> Self {
        Self::new(&LOCALHOST, &LOCALHOST, port)
    }

    fn new(in_job: &[IpAddr], on_host: &[IpAddr], port: u16) -> Self {
        let with_port = |all: &[IpAddr]| all.iter().map(|ip| SocketAddr::new(*ip, port)).collect();
        Self { in_job: with_port(in_job), on_host: with_port(on_host) }
    }
}

/// Returns the proxies in the agent's environment.
pub(super) fn proxies() -> impl Iterator<Item = String> {
    std::env::vars_os().filter_map(|(name, value)| {
        let name = name.to_str()?.to_ascii_lowercase();
        (name.ends_with("_proxy") && name != "no_proxy").then(|| value.into_string().ok())?
    })
}

/// Returns the distinct servers of `urls`, and skips local paths and invalid URLs.
pub(super) fn servers(urls: impl IntoIterator<Item = impl AsRef<str>>) -> BTreeSet<Server> {
    urls.into_iter().filter_map(|url| parse(url.as_ref())).collect()
}

/// Returns a route for each server whose name leads to the loopback interface in a job.
pub(super) async fn routes(servers: BTreeSet<Server>) -> Vec<Route> {
    if servers.is_empty() {
        return Vec::new();
    }
    let files = NameFiles::of_host();
    let find = async |server: &Server| route(server, &resolve(server, &files).await, &files);
    let mut lookups = Vec::new();
    for server in &servers {
        lookups.push(find(server));
    }
    join_all(lookups).await.into_iter().flatten().collect()
}

fn parse(url: &str) -> Option<Server> {
    let url = match url.split_once(':') {
        _ if url.contains("://") => url.to_owned(),
        // A proxy may lack its scheme.
        _ if url.trim_end_matches('/').rsplit_once(':')?.1.parse::<u16>().is_ok() => {
            format!("http://{url}")
        }
        // Git's short form, `USER@HOST:PATH`.
        other => format!("ssh://{}", other?.0),
    };
    let url = Url::parse(&url).ok()?;
    let port = url.port_or_known_default().or(match url.scheme() {
        "ssh" => Some(22),
        "git" => Some(9418),
        scheme => scheme.starts_with("socks").then_some(1080),
    })?;
    let host = url.host_str()?.trim_matches(['[', ']']).to_ascii_lowercase();
    Some(Server { host, port, has_default_port: url.port().is_none() })
}

/// Returns the server's addresses on the host. DNS is not asked about a server on its default port,
/// because that would delay every job by a query for a public forge.
async fn resolve(server: &Server, files: &NameFiles) -> Vec<IpAddr> {
    if let Ok(address) = server.host.parse() {
        return vec![address];
    }
    if server.host.rsplit('.').next() == Some("localhost") {
        return LOCALHOST.into();
    }
    let listed = files.addresses_of(&server.host);
    if !listed.is_empty() || server.has_default_port && !is_machine(server, files) {
        return listed;
    }
    let found = timeout(LOOKUP_TIMEOUT, lookup_host((server.host.as_str(), server.port))).await;
    found.into_iter().flatten().flatten().map(|address| address.ip()).collect()
}

fn route(server: &Server, addresses: &[IpAddr], files: &NameFiles) -> Option<Route> {
    if addresses.iter().any(|address| address.is_unspecified() || LOCALHOST.contains(address)) {
        return Some(Route::localhost(server.port));
    }
    // The agent makes the relayed connections, so the job's firewall rules do not apply to them.
    // They must not lead to other machines, which a name can list next to a loopback address.
    let is_local = |address: &IpAddr| address.is_loopback() || is_machine(server, files);
    let on_host = Vec::from_iter(addresses.iter().copied().filter(is_local));
    let mut in_job = Vec::from_iter(addresses.iter().copied().filter(IpAddr::is_loopback));
    // In a job, the machine's name always resolves to the loopback interface.
    if is_machine(server, files)
        && files.addresses_of(&server.host).iter().all(|it| !it.is_loopback())
    {
        in_job = LOCALHOST.into();
    }
    (!in_job.is_empty() && !on_host.is_empty()).then(|| Route::new(&in_job, &on_host, server.port))
}

fn is_machine(server: &Server, files: &NameFiles) -> bool {
    server.host.eq_ignore_ascii_case(&files.machine_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn route_of(url: &str) -> Option<Route> {
        let hosts = "127.0.1.1 forge\n10.0.0.5 build-1\n10.0.0.6 mirror\n".to_owned();
        let files = NameFiles { machine_name: "build-1".into(), hosts, ..NameFiles::default() };
        let server = parse(url)?;
        route(&server, &resolve(&server, &files).await, &files)
    }

    #[tokio::test]
    async fn urls_on_localhost_are_forwarded() {
        for (url, port) in [
            ("http://127.0.0.1:3000/owner/name", 3000),
            ("https://user:secret@LOCALHOST/", 443),
            ("http://git.localhost", 80),
            ("http://[::1]:8080", 8080),
            ("http://0.0.0.0:81", 81),
            ("localhost:3128", 3128),
            ("user:secret@127.0.0.1:3128/", 3128),
            ("socks5h://127.0.0.1", 1080),
            ("git@localhost:owner/name.git", 22),
        ] {
            assert_eq!(route_of(url).await, Some(Route::localhost(port)), "{url}");
        }
    }

    #[tokio::test]
    async fn other_loopback_addresses_keep_their_address() {
        let address = ["127.0.1.1".parse().unwrap()];
        for url in ["http://forge:3000", "http://127.0.1.1:3000"] {
            assert_eq!(route_of(url).await, Some(Route::new(&address, &address, 3000)), "{url}");
        }
    }

    #[test]
    fn name_with_a_loopback_address_is_not_relayed_to_its_other_addresses() {
        let addresses = ["127.0.1.1", "192.0.2.1"].map(|address| address.parse().unwrap());
        let server = parse("http://mixed.example:81").unwrap();
        let expected = Route::new(&addresses[..1], &addresses[..1], 81);
        assert_eq!(route(&server, &addresses, &NameFiles::default()), Some(expected));
    }

    #[tokio::test]
    async fn machine_name_leads_to_the_hosts_address() {
        let expected = Route::new(&LOCALHOST, &["10.0.0.5".parse().unwrap()], 3000);
        assert_eq!(route_of("http://build-1:3000").await, Some(expected));
    }

    #[tokio::test]
    async fn remote_urls_and_paths_are_not_forwarded() {
        for url in ["https://github.com", "http://mirror:81", "file:///srv/git", "/srv/git", ""] {
            assert_eq!(route_of(url).await, None, "{url}");
        }
    }
}
