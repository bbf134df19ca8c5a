//! A `stead` binary that imitates the next version for upgrade tests.
//!
//! It has one more feature level and one new kind of proposal. A test triggers that proposal by
//! connecting to the [`PROBE_SOCKET`] socket in the coordinator's data directory, and reads the
//! result from the connection.

use std::io::Write as _;
use std::os::unix::net::UnixListener;
use std::path::Path;

use steading_coordinator::Coordinator;
use steading_core::{FEATURE_LEVEL, Proposal};
use steading_protocol_tests::test_cluster::PROBE_SOCKET;

fn main() -> std::process::ExitCode {
    stead::main_with_edition(stead::Edition { feature_level: FEATURE_LEVEL + 1, started })
}

/// Serves the probe socket on a thread that runs until the process exits.
fn started(coordinator: &Coordinator, data_dir: &Path) {
    let replica = coordinator.replica();
    let path = data_dir.join(PROBE_SOCKET);
    // Remove the socket left by a previous start.
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).expect("listen for probes");
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        for caller in listener.incoming() {
            let mut caller = caller.expect("a caller");
            let answer = runtime.block_on(replica.propose(Proposal::Probe { note: "new".into() }));
            let text = match answer {
                Ok(_) => "accepted".to_owned(),
                Err(error) => error.to_string(),
            };
            // The caller may already have disconnected.
            let _ = caller.write_all(text.as_bytes());
        }
    });
}
