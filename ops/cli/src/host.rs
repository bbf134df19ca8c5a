//! Detects this machine's labels, CPU cores and memory, and checks that the machine can run an
//! agent.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use anyhow::Context as _;
use steading_model::Resources;
use steading_workflow::job::host_labels;

use crate::ui::exit::Failure;

/// The name of the single agent of `stead run`, and of that agent's pool.
pub const AGENT_NAME: &str = "local";

/// The assumed memory size in MiB if `/proc/meminfo` is unavailable.
const MEMORY_MIB_UNKNOWN: u32 = 1024;

/// This machine's default labels followed by `more`, without duplicates.
pub fn labels(more: &[String]) -> Vec<String> {
    host_labels(std::env::consts::ARCH, more.iter().map(String::as_str))
}

/// Collects the labels of the form `NAME=docker://IMAGE` into a map from name to image.
///
/// # Errors
///
/// [`Failure::Usage`] if the value after `=` is not a `docker://` image.
pub fn images(labels: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let with = labels.iter().filter_map(|label| Some((label, label.split_once('=')?)));
    let image =
        |(label, (name, place)): (&String, (&str, &str))| match place.strip_prefix("docker://") {
            Some(image) if !image.is_empty() => Ok((name.trim().to_lowercase(), image.to_owned())),
            _ => Err(Failure::usage(format!(
                "invalid label `{label}`: expected `NAME=docker://IMAGE`"
            ))),
        };
    with.map(image).collect()
}

/// The number of CPU cores that this process may use.
pub fn cores() -> u32 {
    // Cache the value, because computing it reads several files.
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    u32::try_from(*CORES).unwrap_or(u32::MAX)
}

/// The command that re-executes this binary for its hidden subcommands.
///
/// # Errors
///
/// Fails if the binary's path cannot be determined or is not valid UTF-8.
pub fn program() -> anyhow::Result<Vec<String>> {
    let path = std::env::current_exe().context("cannot find the path of the `stead` binary")?;
    let path = path.into_os_string().into_string();
    Ok(vec![path.map_err(|path| {
        anyhow::anyhow!("the path of the `stead` binary, {path:?}, is not valid UTF-8")
    })?])
}

/// The CPU and memory that are available to jobs, taking cgroup limits into account.
pub fn resources() -> Resources {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let memory_mib = memory_mib(&read("/proc/meminfo")).unwrap_or(MEMORY_MIB_UNKNOWN);
    let limits = CGROUP_MEMORY_LIMIT_FILES.map(|path| limit_mib(&read(path)).unwrap_or(u32::MAX));
    let memory_mib = limits.into_iter().fold(memory_mib, u32::min);
    Resources { cpu_milli: cores().saturating_mul(1000), memory_mib }
}

/// Checks that the current user can write to every directory of the blob store.
///
/// Starting `stead` manually as root can leave root-owned directories behind. Without this check,
/// an occasional job would fail with no clear cause.
///
/// # Errors
///
/// [`Failure::Usage`] with the first unwritable directory.
pub fn check_store(data_dir: &Path) -> Result<(), Failure> {
    let Some(closed) = steading_cas::find_unwritable_directory(&data_dir.join("cas")) else {
        return Ok(());
    };
    Err(Failure::usage(format!(
        "cannot write to `{}`: permission denied\n  \
         hint: if `stead` previously ran here as another user, run: chown -R {} {}",
        closed.display(),
        nix::unistd::geteuid(),
        crate::ui::text::quoted_path(data_dir)
    )))
}

/// The cgroup v2 and v1 memory limit files. In a container, the limit may be lower than the
/// machine's memory.
const CGROUP_MEMORY_LIMIT_FILES: [&str; 2] =
    ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];

/// Parses a cgroup memory limit into MiB. Returns `None` if there is no limit.
fn limit_mib(text: &str) -> Option<u32> {
    u32::try_from(text.trim().parse::<u64>().ok()? >> 20).ok()
}

fn memory_mib(meminfo: &str) -> Option<u32> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    u32::try_from(kib / 1024).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_host_has_the_usual_labels_and_those_that_are_given() {
        let labels = labels(&[" GPU".to_owned(), "Self-Hosted".to_owned(), String::new()]);
        assert!(labels.contains(&"ubuntu-latest".to_owned()));
        assert!(labels.contains(&"linux".to_owned()));
        assert_eq!(labels.last().map(String::as_str), Some("gpu"));
        assert!(labels.len() <= steading_model::limits::LABELS_MAX);
    }

    #[test]
    fn memory_size_is_parsed_from_meminfo_and_cgroup_files() {
        assert_eq!(memory_mib("MemTotal:       24606712 kB\nMemFree: 1 kB\n"), Some(24_029));
        assert_eq!(memory_mib("MemTotal: much\n"), None);
        assert_eq!(limit_mib("11811160064\n"), Some(11_264));
        // These are the values for "no limit" in cgroup v2 and v1.
        assert_eq!((limit_mib("max\n"), limit_mib("9223372036854771712\n")), (None, None));
    }
}
