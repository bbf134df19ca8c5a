//! What this machine has for jobs: labels, cores, memory, a store that it may write, and this program.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use anyhow::Context as _;
use steading_model::Resources;
use steading_pipeline::job::host_labels;

use crate::exit::Failure;

/// The one agent of `stead run`, and its pool.
pub const AGENT_NAME: &str = "local";

/// What a host is taken to have that does not say, MiB.
const MEMORY_MIB_UNKNOWN: u32 = 1024;

/// The labels of this host, in the order of their first mention.
pub fn labels(more: &[String]) -> Vec<String> {
    host_labels(std::env::consts::ARCH, more.iter().map(String::as_str))
}

/// The images that stand for labels, `NAME=docker://IMAGE`, by these.
///
/// # Errors
///
/// [`Failure::Usage`]: a label stands for something else.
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

/// Processors that this process may use.
pub fn cores() -> u32 {
    // It reads several files.
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    u32::try_from(*CORES).unwrap_or(u32::MAX)
}

/// How this program starts itself again for its hidden sub-commands.
///
/// # Errors
///
/// Its own path cannot be found out, or is no text.
pub fn program() -> anyhow::Result<Vec<String>> {
    let path = std::env::current_exe().context("cannot find the path of the `stead` binary")?;
    let path = path.into_os_string().into_string();
    Ok(vec![path.map_err(|path| {
        anyhow::anyhow!("the path of the `stead` binary, {path:?}, is not valid UTF-8")
    })?])
}

/// What this host has for jobs.
pub fn resources() -> Resources {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let memory_mib = memory_mib(&read("/proc/meminfo")).unwrap_or(MEMORY_MIB_UNKNOWN);
    let limits = GROUP_LIMITS.map(|path| limit_mib(&read(path)).unwrap_or(u32::MAX));
    let memory_mib = limits.into_iter().fold(memory_mib, u32::min);
    Resources { cpu_milli: cores().saturating_mul(1000), memory_mib }
}

/// Refuses a data folder in whose store this user may not write everywhere: one job in some hundred would fail, and nothing
/// say why. A start by hand as root leaves such folders.
///
/// # Errors
///
/// [`Failure::Usage`] with the first of them.
pub fn check_store(data_dir: &Path) -> Result<(), Failure> {
    let Some(closed) = steading_cas::closed_folder(&data_dir.join("cas")) else { return Ok(()) };
    Err(Failure::usage(format!(
        "cannot write to `{}`: permission denied\n  \
         hint: if `stead` previously ran here as another user, run: chown -R {} {}",
        closed.display(),
        nix::unistd::geteuid(),
        crate::text::quoted_path(data_dir)
    )))
}

/// Where a container finds how much memory it may use: the machine's is not all its own.
const GROUP_LIMITS: [&str; 2] =
    ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];

/// Of `max`, nothing.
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
    fn a_host_says_how_much_memory_it_has() {
        assert_eq!(memory_mib("MemTotal:       24606712 kB\nMemFree: 1 kB\n"), Some(24_029));
        assert_eq!(memory_mib("MemTotal: much\n"), None);
        assert_eq!(limit_mib("11811160064\n"), Some(11_264));
        // Without a limit, as either version of control groups has it.
        assert_eq!((limit_mib("max\n"), limit_mib("9223372036854771712\n")), (None, None));
    }
}
