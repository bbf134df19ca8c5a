//! Runs a real container registry and the fake Cloud Run server from the examples.

use std::net::TcpStream;

use steading_protocol_tests::test_farm::Process;

use super::{Shop, example, program};
use crate::events::load_balancer::fetch;

/// A workflow that packs `server.py` into an image and releases the image.
const BUILD: &str = "
on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - id: pack
        run: |
          echo image=$(python3 pack.py REGISTRY/shop app python3 server.py) >> $GITHUB_OUTPUT
          echo '{\"spdxVersion\": \"SPDX-2.3\"}' > sbom.json
      - uses: steading/release
        with: {name: shop, image: '${{ steps.pack.outputs.image }}', sbom: sbom.json}";

const SERVER: &str = "
import http.server, os
class It(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(500 if 'VERSION' == 'bad' else 200)
        self.end_headers()
        self.wfile.write(b'VERSION')
http.server.HTTPServer(('127.0.0.1', int(os.environ['PORT'])), It).serve_forever()";

pub(super) struct Cloud {
    /// The registry's address, as `HOST:PORT`.
    pub(super) registry: String,
    /// The URL of the fake Cloud Run server, as `http://HOST:PORT`.
    pub(super) run: String,
    _running: [Process; 2],
}

impl Cloud {
    pub(super) fn start(shop: &Shop) -> Option<Self> {
        let (python, program) = (
            program("STEADING_PYTHON", "python3")?,
            program("STEADING_REGISTRY", "docker-registry")?,
        );
        let [registry, run] = shop.servers.map(|address| address.to_string());
        shop.write("registry.yml", &format!(
            "{{version: 0.1, storage: {{filesystem: {{rootdirectory: DIR/registry}}, delete: {{enabled: true}}}}, http: {{addr: '{registry}'}}}}"));
        let (farm, stand_in) = (shop.farm.farm(), example("isectech/cloud-run.py"));
        let running = [
            farm.spawn_as(&program, "registry", &["serve", "registry.yml"], false),
            farm.spawn_as(
                &python,
                "cloud-run",
                &[&stand_in.to_string_lossy(), &run, "revisions"],
                false,
            ),
        ];
        shop.until("the cloud", || {
            [&registry, &run].iter().all(|it| TcpStream::connect(it).is_ok())
        });
        Some(Self { registry, run: format!("http://{run}"), _running: running })
    }

    /// Commits a server that responds with `version`, builds its image, and returns the release's
    /// digest.
    pub(super) fn release(&self, shop: &Shop, version: &str) -> String {
        shop.write(
            "source/.github/workflows/build.yml",
            &BUILD.replace("REGISTRY", &self.registry),
        );
        shop.write("source/app/server.py", &SERVER.replace("VERSION", version));
        std::fs::copy(example("isectech/scripts/pack.py"), shop.path("source/pack.py")).unwrap();
        shop.release(version)
    }

    /// Deletes a manifest by tag or digest, as a registry's cleanup policy would.
    pub(super) fn remove(&self, reference: &str) {
        let kinds = [(
            "accept",
            "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json",
        )];
        let ask = |method, it: &str| {
            fetch(
                &format!("http://{}", self.registry),
                &format!("{method} /v2/shop/manifests/{it}"),
                &kinds,
                "",
            )
        };
        let found = ask("GET", reference);
        assert_eq!(
            ask("DELETE", found.headers()["docker-content-digest"].to_str().unwrap()).status(),
            202
        );
    }
}
