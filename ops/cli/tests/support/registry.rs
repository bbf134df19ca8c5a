//! A minimal OCI registry that serves one image on the loopback interface.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use serde_json::json;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const UNKNOWN: &str = r#"{"errors": [{"code": "MANIFEST_UNKNOWN", "message": "unknown"}]}"#;

/// Serves the directory `root` as the image `it:1` until the test process exits. Returns the
/// registry's address.
pub fn serve(root: &Path) -> String {
    let tar = Command::new("tar").arg("-C").arg(root).args(["-c", "."]).output().unwrap().stdout;
    let layer = sha256(&tar);
    let config = json!({
        "architecture": "amd64", "os": "linux", "config": {"Env": ["OF_IMAGE=yes"]},
        "rootfs": {"type": "layers", "diff_ids": [&layer]},
        "history": [{"created_by": "a test"}],
    });
    let config = config.to_string().into_bytes();
    let manifest = json!({
        "schemaVersion": 2, "mediaType": MANIFEST,
        "config": {
            "mediaType": "application/vnd.oci.image.config.v1+json",
            "digest": sha256(&config), "size": config.len(),
        },
        "layers": [{
            "mediaType": "application/vnd.oci.image.layer.v1.tar",
            "digest": &layer, "size": tar.len(),
        }],
    });
    let manifest = manifest.to_string().into_bytes();
    let known = [manifest, config, tar].map(|bytes| (sha256(&bytes), bytes));
    let first = known[0].0.clone();
    let known: BTreeMap<String, Vec<u8>> = known.into();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let known = Arc::new((known, first));
    std::thread::spawn(move || {
        for asked in listener.incoming() {
            let known = Arc::clone(&known);
            std::thread::spawn(move || answer(asked.unwrap(), &known.0, &known.1));
        }
    });
    address
}

fn answer(mut asked: TcpStream, known: &BTreeMap<String, Vec<u8>>, manifest: &str) {
    let mut lines = BufReader::new(asked.try_clone().unwrap()).lines();
    // Clients try TLS first, and the handshake is not a valid request line.
    let Some(Ok(request)) = lines.next() else { return };
    let _headers = lines.map_while(Result::ok).take_while(|line| !line.is_empty()).count();
    let mut words = request.split(' ');
    let (is_head, path) = (words.next() == Some("HEAD"), words.next().unwrap_or_default());
    let name = path.rsplit('/').next().unwrap_or_default();
    let digest = if name == "1" { manifest } else { name };
    let (status, body) = match known.get(digest) {
        Some(bytes) => ("200 OK", &bytes[..]),
        None if path == "/v2/" => ("200 OK", &b"{}"[..]),
        None => ("404 Not Found", UNKNOWN.as_bytes()),
    };
    let kind = if digest == manifest { MANIFEST } else { "application/octet-stream" };
    let length = body.len();
    let _ = write!(
        asked,
        "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nDocker-Content-Digest: {digest}\r\n\
         Content-Length: {length}\r\nConnection: close\r\n\r\n"
    );
    if !is_head {
        let _ = asked.write_all(body);
    }
}

fn sha256(bytes: &[u8]) -> String {
    let mut sum = Command::new("sha256sum");
    let mut sum = sum.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    sum.stdin.take().unwrap().write_all(bytes).unwrap();
    let said = sum.wait_with_output().unwrap().stdout;
    format!("sha256:{}", String::from_utf8(said[..64].to_vec()).unwrap())
}
