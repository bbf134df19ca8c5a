//! Helpers for jobs that have their own processes and network.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::LazyLock;

use steading_capabilities::skip;

/// Whether jobs get their own networks on this machine. Reports a skip if they do not.
pub fn has_job_networks() -> bool {
    static BACKEND: LazyLock<Result<&str, String>> = LazyLock::new(|| {
        // Use another thread, because the caller may already be inside a runtime.
        let thread = std::thread::spawn(|| {
            let scratch = tempfile::tempdir().unwrap();
            std::fs::set_permissions(&scratch, std::fs::Permissions::from_mode(0o755)).unwrap();
            let program = [env!("CARGO_BIN_EXE_stead").to_owned()];
            let probe = steading_agent::probe_isolation(&program, scratch.path());
            tokio::runtime::Runtime::new().unwrap().block_on(probe).network
        });
        thread.join().unwrap()
    });
    BACKEND.as_ref().inspect_err(|why| skip("job-network", why)).is_ok()
}

/// Returns the host's ID of the descendant of `ancestor` whose ID inside its job is `job_pid`.
pub fn host_pid(ancestor: u32, job_pid: u32) -> Option<u32> {
    let status = std::fs::read_to_string(format!("/proc/{ancestor}/status")).ok()?;
    let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    if pids.split_whitespace().last()?.parse() == Ok(job_pid) {
        return Some(ancestor);
    }
    let threads = std::fs::read_dir(format!("/proc/{ancestor}/task")).ok()?.flatten();
    let children = threads.flat_map(|it| std::fs::read_to_string(it.path().join("children")));
    let children = Vec::from_iter(children).join(" ");
    children.split_whitespace().find_map(|child| host_pid(child.parse().ok()?, job_pid))
}
