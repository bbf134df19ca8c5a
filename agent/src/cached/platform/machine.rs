//! What of the machine itself a program may see and build upon.

use std::collections::BTreeSet;
use std::fs;
use std::sync::OnceLock;

/// Words of a step that asks which features the processor has.
pub(super) const ASKS_FOR_FEATURES: [&str; 4] = ["native", "cpuinfo", "lscpu", "cpuid"];

/// Of a step that asks for the kernel.
pub(super) const ASKS_FOR_KERNEL: [&str; 2] = ["uname", "osrelease"];

/// The levels of x86-64, from the second one on: what each adds to the one before, in the
/// words of `/proc/cpuinfo`. From the System V ABI's supplement for AMD64, 3.1.1.
const LEVELS: [&[&str]; 3] = [
    &["cx16", "lahf_lm", "popcnt", "pni", "sse4_1", "sse4_2", "ssse3"],
    &["avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "abm", "movbe", "xsave"],
    &["avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"],
];

/// For the key of a step that says these words.
pub(super) fn properties(words: &BTreeSet<String>) -> Vec<(String, String)> {
    let says = |wanted: &[&str]| wanted.iter().any(|word| words.contains(*word));
    // The processor stays the same, and a large one takes milliseconds to describe itself.
    static FEATURES: OnceLock<BTreeSet<String>> = OnceLock::new();
    let features = FEATURES.get_or_init(features);
    let mut properties = vec![
        ("arch".to_owned(), std::env::consts::ARCH.to_owned()),
        ("os".to_owned(), std::env::consts::OS.to_owned()),
    ];
    if std::env::consts::ARCH == "x86_64" {
        properties.push(("cpu".to_owned(), format!("x86-64-v{}", level(features))));
    }
    if says(&ASKS_FOR_FEATURES) {
        let all = features.iter().map(String::as_str).collect::<Vec<_>>().join(" ");
        properties.push(("cpu:features".to_owned(), all));
    }
    if says(&ASKS_FOR_KERNEL) {
        // As steps see it: `setarch` may tell the agent's own process another release.
        let parts = ["ostype", "osrelease", "version"].map(|name| {
            let text = fs::read_to_string(format!("/proc/sys/kernel/{name}"));
            text.map_or_else(|_| machine_id(), |text| text.trim().to_owned())
        });
        let kernel = format!("{} {}", parts.join(" "), std::env::consts::ARCH);
        properties.push(("kernel".to_owned(), kernel));
    }
    properties
}

/// Of the first processor, sorted.
fn features() -> BTreeSet<String> {
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let line = text.lines().find_map(|line| {
        let (name, features) = line.split_once(':')?;
        matches!(name.trim(), "flags" | "Features" | "isa").then_some(features)
    });
    line.unwrap_or_default().split_whitespace().map(str::to_owned).collect()
}

fn level(features: &BTreeSet<String>) -> usize {
    let has = |level: &&&[&str]| level.iter().all(|feature| features.contains(*feature));
    1 + LEVELS.iter().take_while(has).count()
}

/// What tells this machine from others, for results that must not leave it.
pub fn machine_id() -> String {
    static ID: OnceLock<String> = OnceLock::new();
    let read = || {
        ["/etc/machine-id", "/var/lib/dbus/machine-id", "/proc/sys/kernel/random/boot_id"]
            .iter()
            .find_map(|path| {
                let id = fs::read_to_string(path).ok()?.trim().to_owned();
                (!id.is_empty()).then_some(id)
            })
            .unwrap_or_else(|| "unknown".to_owned())
    };
    ID.get_or_init(read).clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_has_all_that_those_below_it_have() {
        let of = |levels: &[usize]| {
            let features = levels.iter().flat_map(|level| LEVELS[*level]);
            level(&features.map(|feature| (*feature).to_owned()).collect())
        };
        assert_eq!([of(&[]), of(&[0]), of(&[0, 1]), of(&[0, 1, 2]), of(&[1, 2])], [1, 2, 3, 4, 1]);
    }

    #[test]
    fn features_and_kernel_join_only_where_a_step_asks_for_them() {
        let names = |word: &str| {
            let properties = properties(&BTreeSet::from([word.to_owned()]));
            let names = properties.into_iter().map(|(name, _)| name);
            names.filter(|name| name == "cpu:features" || name == "kernel").collect::<Vec<_>>()
        };
        assert_eq!(names("gcc"), Vec::<String>::new());
        assert_eq!(names("native"), ["cpu:features"]);
        assert_eq!(names("uname"), ["kernel"]);
    }
}
