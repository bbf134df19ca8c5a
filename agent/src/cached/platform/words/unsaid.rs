//! What a step's programs go to though it does not say so.

use std::collections::BTreeSet;

use steading_cas::tree::Directory;

/// Programs that look for a Python on PATH, wherever they are installed themselves.
const FIND_PYTHON: &str = "hatch meson nox pdm pipenv pipx poetry tox uv uvx virtualenv";

/// Where node's packages are listed. If node-gyp builds one of them, it looks for a Python, too.
const LOCKS: [&str; 3] = ["package-lock.json", "pnpm-lock.yaml", "yarn.lock"];

/// Where CMake, Autoconf and Meson note what they were told, and the programs that go by that.
const CONFIGURED: [&str; 3] = ["CMakeCache.txt", "config.status", "meson-private/cmd_line.txt"];
const BUILDERS: &str = "cmake cpack ctest gmake make meson ninja";

/// More words of a step that says these. `text_of` reads an input.
pub(super) fn unsaid(
    words: &BTreeSet<String>,
    inputs: &Directory,
    mut text_of: impl FnMut(&str) -> Option<String>,
) -> Vec<String> {
    let says_any = |list: &str| list.split(' ').any(|word| words.contains(word));
    let mut more = Vec::from_iter(says_any(FIND_PYTHON).then(|| "python3".to_owned()));
    if ["python python3", "-m", "build"].into_iter().all(says_any) {
        more.push("pip".to_owned());
    }
    if says_any(BUILDERS) {
        inputs.visit(&mut |path, _| {
            if CONFIGURED.iter().any(|name| path.ends_with(name))
                && let Some(text) = text_of(path)
            {
                more.extend(names_in_tmp(&text).map(str::to_owned));
            }
        });
    }
    if says_any("npm pnpm yarn") && says_any("ci install rebuild") {
        // `node-gyp-build` loads what is built already.
        let builds = |lock: String| lock.split("node-gyp").skip(1).any(|it| !it.starts_with('-'));
        let mut wants = false;
        inputs.visit(&mut |path, _| {
            wants = wants
                || !path.contains("node_modules/")
                    && (path.ends_with("binding.gyp")
                        || LOCKS.iter().any(|it| path.ends_with(it))
                            && text_of(path).is_some_and(builds));
        });
        more.extend(wants.then(|| "python3".to_owned()));
    }
    more
}

/// As in `--prefix=/tmp/stage`.
fn names_in_tmp(text: &str) -> impl Iterator<Item = &str> {
    let ends = |c: char| !c.is_alphanumeric() && !"._-".contains(c);
    let names = text.split("/tmp/").skip(1).filter_map(move |rest| rest.split(ends).next());
    names.map(|name| name.trim_matches('.')).filter(|name| !name.is_empty())
}
