//! Finds the registries and mirrors in Podman's configuration. Those on the host's loopback
//! interface must be forwarded, because a private engine runs in the job's network.

use std::fs;
use std::path::PathBuf;

use super::REGISTRIES;

const DEFAULT_FILE: &str = "/etc/containers/registries.conf";
const DROP_IN_DIR: &str = "/etc/containers/registries.conf.d";

/// Returns the URL of each configured registry and mirror.
pub(super) fn configured_urls() -> Vec<String> {
    let main = std::env::var_os(REGISTRIES).map_or_else(|| DEFAULT_FILE.into(), PathBuf::from);
    let drop_ins = fs::read_dir(DROP_IN_DIR).into_iter().flatten().flatten().map(|it| it.path());
    let drop_ins = drop_ins.filter(|path| path.extension().is_some_and(|it| it == "conf"));
    let texts = drop_ins.chain([main]).filter_map(|path| fs::read_to_string(path).ok());
    texts.flat_map(|text| urls_in(&text)).collect()
}

/// Returns the values of the `location` keys in a `registries.conf` file, as URLs.
fn urls_in(text: &str) -> Vec<String> {
    let lines = text.lines().filter_map(|line| line.split('#').next());
    let values = lines.flat_map(|line| line.split("location").skip(1));
    let locations = values.filter_map(|rest| {
        rest.trim_start().strip_prefix('=')?.split(['"', '\'']).nth(1).filter(|it| !it.is_empty())
    });
    locations.map(|location| format!("https://{location}")).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn locations_are_read_from_tables_and_inline_tables() {
        let text = "[[registry]]\nlocation = \"docker.io\"\n# location = \"old\"\n\
                    mirror = [{location='localhost:5000/hub'}]\n";
        assert_eq!(super::urls_in(text), ["https://docker.io", "https://localhost:5000/hub"]);
    }
}
