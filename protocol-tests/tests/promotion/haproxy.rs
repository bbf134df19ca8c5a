//! Runs a real HAProxy in front of several versions of a small HTTP server.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use bytes::Bytes;
use hyper::{Request, Response};
use steading_protocol_tests::test_farm::Process;

use super::{BUILD, DEPLOY, Shop, program};
use crate::events::load_balancer::{HttpHandler, answer, serve};

const ROLLOUT: &str = "
      - uses: steading/rollout
        with:
          steps: 10 50 100
          shift: bash proxy.sh shift
          observe: bash proxy.sh observe
          check: bash proxy.sh check
          # Where a probe is held, it has all the time that it needs.
          every: ${{ contains('checking watching cancelled', inputs.environment) && '1h' || '50ms' }}
          for: ${{ contains('checking watching cancelled', inputs.environment) && '0s' || '100ms' }}
          settle: 1s
          adopt: ${{ inputs.environment == 'adopts' }}";

/// A server that responds with its version name. The version `bad` responds with status 500.
struct Version {
    url: String,
    name: &'static str,
}

impl HttpHandler for Version {
    async fn answer(&self, _: Request<Bytes>) -> Response<Bytes> {
        answer(if self.name == "bad" { 500 } else { 200 }, "text/plain", self.name)
    }
}

pub(super) struct Proxy {
    /// Release digests by version name.
    pub(super) digests: BTreeMap<&'static str, String>,
    front: SocketAddr,
    admin: SocketAddr,
    _running: (Process, Vec<Arc<Version>>),
}

impl Proxy {
    /// Starts a farm and HAProxy, with `v1`, `v2` and `bad` released but receiving no traffic. The
    /// workflow `one-way.yml` sets `returns: false`, which disables automatic rollback.
    pub(super) fn start(
        coordinators: usize,
        slots: usize,
        environments: &[&str],
    ) -> Option<(Shop, Self)> {
        let (haproxy, shop) =
            (program("STEADING_HAPROXY", "haproxy")?, Shop::start(coordinators, slots));
        let [front, admin] = shop.servers;
        let in_bash = |it: SocketAddr| it.to_string().replace(':', "/");
        shop.write(
            "source/proxy.sh",
            &include_str!("proxy.sh")
                .replace("ADMIN", &in_bash(admin))
                .replace("FRONT", &in_bash(front)),
        );
        shop.write("source/.github/workflows/build.yml", BUILD);
        shop.write("source/.github/workflows/deploy.yml", &format!("{DEPLOY}{ROLLOUT}"));
        shop.write(
            "source/.github/workflows/one-way.yml",
            &format!("{DEPLOY}{ROLLOUT}\n          returns: false"),
        );
        shop.farm.farm().shared_file("calls");
        shop.environments(environments, "deploy.yml");
        let versions =
            Vec::from(["v1", "v2", "bad"].map(|name| serve(|url| Version { url, name })));
        let digests =
            BTreeMap::from_iter(versions.iter().map(|it| (it.name, shop.release(it.name))));
        let mut config = format!(
            "global\n maxconn 200\n nbthread 1\n stats socket ipv4@{admin} level admin\n\
             defaults\n mode http\n timeout connect 1m\n timeout client 1m\n timeout server 1m\n\
             frontend all\n bind {front}\n use_backend %[req.hdr(host)]\n"
        );
        for environment in environments {
            let _ = writeln!(
                config,
                "backend {environment}\n balance roundrobin\n use-server %[req.hdr(version)] if {{ req.hdr(version) -m found }}"
            );
            for it in &versions {
                let _ = writeln!(
                    config,
                    " server {} {} weight 0",
                    &digests[it.name][7..],
                    &it.url[7..]
                );
            }
        }
        shop.write("haproxy.cfg", &config);
        let process =
            shop.farm.farm().spawn_as(&haproxy, "haproxy", &["-db", "-f", "haproxy.cfg"], false);
        shop.until("HAProxy", || [front, admin].iter().all(|at| TcpStream::connect(at).is_ok()));
        Some((shop, Self { digests, front, admin, _running: (process, versions) }))
    }

    /// Sends 100 requests and returns each version's share, rounded to the nearest ten, such as
    /// `v1 90, v2 10` or `nobody 100`.
    pub(super) fn serves(&self, environment: &str) -> String {
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        for _ in 0..100 {
            let answer = ask(self.front, &format!("GET / HTTP/1.0\r\nhost: {environment}\r\n\r\n"));
            *counts
                .entry(self.digests.keys().find(|it| answer.ends_with(**it)).unwrap_or(&"nobody"))
                .or_default() += 1;
        }
        Vec::from_iter(counts.iter().map(|(name, it)| format!("{name} {}", (it + 5) / 10 * 10)))
            .join(", ")
    }

    /// Sets a version's weight directly in HAProxy, as an operator who bypasses the farm would.
    pub(super) fn set(&self, environment: &str, version: &str, weight: u32) {
        ask(
            self.admin,
            &format!("set weight {environment}/{} {weight}\n", &self.digests[version][7..]),
        );
    }
}

fn ask(address: SocketAddr, text: &str) -> String {
    let (mut stream, mut answer) = (TcpStream::connect(address).unwrap(), String::new());
    stream.write_all(text.as_bytes()).unwrap();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

impl Shop {
    /// Returns the calls that the rollout scripts recorded for an environment, each with its time
    /// in milliseconds.
    pub(super) fn calls(&self, environment: &str) -> Vec<(String, u64)> {
        let one = |line: &str| {
            let (what, time) =
                line.strip_prefix(environment)?.strip_prefix(' ')?.split_once(' ')?;
            Some((what.to_owned(), time.parse::<u64>().ok()? / 1_000))
        };
        self.read("calls").lines().filter_map(one).collect()
    }

    /// Waits until the environment's rollout scripts have called the blocking shell function `hold`
    /// at least `times` times.
    pub(super) fn wait_until_held(&self, environment: &str, times: usize) {
        self.until(&format!("{environment} held"), || {
            self.calls(environment).iter().filter(|it| it.0 == "held").count() >= times
        });
    }
}
