//! A mock of the GCE metadata server, for spot preemption tests.
//!
//! It supports ETags and `wait_for_change` requests, which block until the value changes.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::JoinHandle;

/// Maximum size of a request, in bytes.
const REQUEST_BYTES_MAX: usize = 16 << 10;

/// The mock metadata server of one machine. Dropping it releases all blocked requests.
#[derive(Debug)]
pub struct MockMetadataServer {
    address: SocketAddr,
    shared: Arc<Shared>,
    serving: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<ServerState>,
    changed: Condvar,
}

#[derive(Clone, Copy, Debug, Default)]
struct ServerState {
    preempted: bool,
    /// Whether a client has started waiting for a preemption notice.
    watched: bool,
    stopped: bool,
}

impl MockMetadataServer {
    /// Starts a server for a spot machine that has not been preempted yet.
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen on loopback");
        let address = listener.local_addr().expect("a listener has an address");
        let shared = Arc::new(Shared::default());
        let serving = Arc::clone(&shared);
        let serving = std::thread::spawn(move || {
            let mut answers = Vec::new();
            for stream in listener.incoming().map_while(Result::ok) {
                if serving.state().stopped {
                    break;
                }
                let shared = Arc::clone(&serving);
                answers.push(std::thread::spawn(move || shared.answer(stream)));
            }
            for answer in answers {
                let _ = answer.join();
            }
        });
        Self { address, shared, serving: Some(serving) }
    }

    /// Returns the address as `HOST:PORT`, the format of `GCE_METADATA_HOST`.
    pub fn host(&self) -> String {
        self.address.to_string()
    }

    /// Whether a client has started waiting for a preemption notice.
    pub fn is_watched(&self) -> bool {
        self.shared.state().watched
    }

    /// Marks the machine as preempted and wakes the waiting clients.
    pub fn preempt(&self) {
        self.shared.change(|state| state.preempted = true);
    }
}

impl Drop for MockMetadataServer {
    fn drop(&mut self) {
        self.shared.change(|state| state.stopped = true);
        // Connect once to unblock the accept loop.
        let _ = TcpStream::connect(self.address);
        if let Some(serving) = self.serving.take() {
            let _ = serving.join();
        }
    }
}

impl Shared {
    fn state(&self) -> ServerState {
        *self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut ServerState)) {
        change(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner));
        self.changed.notify_all();
    }

    /// Serves one request. I/O errors are ignored, because the agent may have exited.
    fn answer(&self, mut stream: TcpStream) {
        let mut request = Vec::new();
        let mut bytes = [0; 1024];
        while !request.ends_with(b"\r\n\r\n") && request.len() < REQUEST_BYTES_MAX {
            match stream.read(&mut bytes) {
                Ok(len) if len > 0 => request.extend_from_slice(&bytes[..len]),
                Ok(_) | Err(_) => return,
            }
        }
        let request = String::from_utf8_lossy(&request);
        let path = request.split(' ').nth(1).unwrap_or_default();
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let value = match path.strip_prefix("/computeMetadata/v1/instance/") {
            Some("preempted") => match self.preempted(query) {
                true => "TRUE",
                false => "FALSE",
            },
            Some("maintenance-event") => {
                self.hold_while(query, "last_etag=NONE", |state| state.stopped);
                "NONE"
            }
            Some("scheduling/preemptible") => "TRUE",
            Some("zone") => "projects/1/zones/us-central1-a",
            Some("machine-type") => "projects/1/machineTypes/e2-medium",
            _ => return,
        };
        let tag = value.rsplit('/').next().unwrap_or_default().replace('-', "");
        let _ = write!(
            stream,
            "HTTP/1.1 200 OK\r\nMetadata-Flavor: Google\r\nETag: {tag}\r\n\
             Content-Length: {}\r\n\r\n{value}",
            value.len()
        );
    }

    fn preempted(&self, query: &str) -> bool {
        let waits = query.contains("last_etag=FALSE");
        self.change(|state| state.watched |= waits);
        self.hold_while(query, "last_etag=FALSE", |state| state.preempted || state.stopped);
        self.state().preempted
    }

    /// Blocks until `over` returns true, if `query` contains the ETag parameter `known`. Otherwise
    /// returns immediately.
    fn hold_while(&self, query: &str, known: &str, over: impl Fn(&ServerState) -> bool) {
        if !query.contains(known) {
            return;
        }
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.changed.wait_while(state, |state| !over(state)));
    }
}
