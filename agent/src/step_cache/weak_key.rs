//! The weak key: everything about a step that is known before it runs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::sync::LazyLock;

use nix::sys::resource::{Resource, getrlimit};
use serde::{Deserialize, Serialize};

use super::inspector::Inspector;

/// Increase this whenever the meaning of a key, a trace or a manifest changes.
const FORMAT: u32 = 13;

/// A step's weak key, with the parts that it was computed from.
#[derive(Clone, Debug)]
pub(super) struct WeakKey {
    pub(super) hash: blake3::Hash,
    pub(super) parts: Parts,
}

/// A short hash of each component of a weak key, indexed by the component's description. These
/// hashes are used only to explain a miss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Parts(BTreeMap<String, u32>);

impl WeakKey {
    pub(super) fn of(inspector: &Inspector) -> Self {
        let (request, spec) = (&inspector.request, &inspector.request.spec);
        let shell = request.command.argv.iter().filter(|it| !request.runner_files.contains(it));
        let network = (spec.network_max_age_s.is_some(), spec.blocks_network);
        let settings =
            (spec.whole, &spec.inputs, &spec.outputs, &spec.ignore, spec.strict, network);
        let step = [
            ("the script", request.script.clone()),
            ("the shell", format!("{:?}", Vec::from_iter(shell))),
            ("the working directory", format!("{:?}", request.command.cwd)),
            ("the step's `cache` setting", format!("{FORMAT} {settings:?}")),
            ("the step's user", (inspector.files.user.0 == 0).to_string()),
        ];
        let variables =
            inspector.variables.keyed.iter().map(|(name, value)| (name, value.as_str()));
        // For a per-run variable, the weak key includes only the name and not the value.
        let per_run = inspector.variables.per_run.iter().map(|(name, _)| (name, "\0"));
        let variables =
            variables.chain(per_run).map(|(name, it)| (format!("the variable `{name}`"), it));
        let fixed = step.iter().chain(&*PLATFORM).map(|(part, it)| ((*part).to_owned(), &**it));

        let (mut hasher, mut parts) = (blake3::Hasher::new(), Parts::default());
        for (part, value) in fixed.chain(variables) {
            let hash = blake3::hash(format!("{part}\0{value}").as_bytes());
            hasher.update(hash.as_bytes());
            parts.0.insert(part, super::short(&hash));
        }
        Self { hash: hasher.finalize(), parts }
    }
}

impl Parts {
    /// Describes the first difference from an earlier execution.
    pub(super) fn difference(&self, earlier: &Self) -> Option<String> {
        self.0.keys().chain(earlier.0.keys()).find_map(|part| {
            let change = match (earlier.0.get(part), self.0.get(part)) {
                (before, now) if before == now => return None,
                (None, _) => "was added",
                (_, None) => "was removed",
                _ => "changed",
            };
            Some(format!("{part} {change}"))
        })
    }
}

/// The properties of the machine that a step can learn without reading a file, or inherits from the
/// agent's process.
static PLATFORM: LazyLock<[(&str, String); 3]> = LazyLock::new(|| {
    let system = nix::sys::utsname::uname().ok();
    let kernel = system.as_ref().map(|it| (it.machine(), it.release()));
    let limits = [Resource::RLIMIT_AS, Resource::RLIMIT_NOFILE, Resource::RLIMIT_STACK];
    let process = (field("/proc/self/status", &["Umask"]), limits.map(|it| getrlimit(it).ok()));
    [
        ("the CPU's feature set", field("/proc/cpuinfo", &["flags", "Features"])),
        ("the kernel", format!("{kernel:?}")),
        ("the agent's umask or resource limits", format!("{process:?}")),
    ]
});

/// Returns the first line of a file in `/proc` that starts with one of `names`.
fn field(path: &str, names: &[&str]) -> String {
    let lines = File::open(path).into_iter().flat_map(|it| BufReader::new(it).lines());
    let mut lines = lines.map_while(Result::ok);
    lines.find(|line| names.iter().any(|name| line.starts_with(name))).unwrap_or_default()
}
