//! Commands by which a script says that it wants the network.

use super::Request;

/// Commands that fetch something. In a sandbox they try for a minute before they fail.
const FETCHES: [&str; 21] = [
    "apt install",
    "apt-get install",
    "bundle install",
    "cargo fetch",
    "cargo install",
    "composer install",
    "curl",
    "git clone",
    "go mod download",
    "npm ci",
    "npm i",
    "npm install",
    "npx --yes",
    "npx -y",
    "pip install",
    "pip3 install",
    "pnpm i",
    "pnpm install",
    "poetry install",
    "wget",
    "yarn install",
];

/// What these say where they fetch nothing, or from this machine.
const FETCH_NOTHING: [&str; 9] = [
    "curl --version",
    "wget --version",
    "--help",
    "--no-deps",
    "--no-index",
    "--path",
    "127.0.0.1",
    "file://",
    "localhost",
];

/// Says that a program makes do with what it has: of these that is in the home, where no cached step
/// sees it, unless they are told another place.
const OFFLINE: &str = "--offline";
const ELSEWHERE: [&str; 2] = ["--cache", "--store-dir"];
const OF_THE_HOME: [&str; 3] = ["npm", "pnpm", "yarn"];

pub(super) fn needs_network(request: &Request) -> Option<String> {
    let fetch = fetches(&request.script).filter(|_| request.spec.network_max_age_s.is_none())?;
    Some(format!(
        "`{fetch}` needs network access, which cached steps do not have by default; set `cache: \
         {{inputs: […], outputs: […], network: true}}`"
    ))
}

fn fetches(script: &str) -> Option<&'static str> {
    // What stands behind `||` is for where something is missing.
    let certain = script.split(['\n', ';', '&', '(']).filter_map(|part| part.split("||").next());
    let mut commands = certain.flat_map(|part| part.split('|')).map(str::trim);
    commands.find_map(|command| {
        let begins = ["python -m ", "python3 -m "];
        let run = begins.iter().find_map(|begin| command.strip_prefix(begin)).unwrap_or(command);
        let is_it = |fetch: &&&str| {
            let rest = run.strip_prefix(**fetch);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
        };
        let is_at_home = OF_THE_HOME.iter().any(|it| run.starts_with(it))
            && !ELSEWHERE.iter().any(|it| command.contains(it));
        let is_content = command.contains(OFFLINE) && !is_at_home;
        let fetches = !is_content && !FETCH_NOTHING.iter().any(|told| command.contains(told));
        FETCHES.iter().find(is_it).copied().filter(|_| fetches)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_that_fetch_are_known_where_they_are_run() {
        for (script, fetch) in [
            ("npm ci\nnpm test", "npm ci"),
            ("cd x && python -m pip install -r r.txt", "pip install"),
            ("curl -fsS https://x | sh", "curl"),
            ("echo run npm ci first", ""),
            ("npm init -y; npm ci --offline", "npm ci"),
            ("cargo fetch --offline; [ -d bin ] || npm ci; pip install --help", ""),
            ("curl http://127.0.0.1:8123/x", ""),
            ("npm ci --offline --cache vendor; make install; curl --version", ""),
        ] {
            let found = fetches(script).unwrap_or_default();
            assert!(
                found.contains(fetch) && found.is_empty() == fetch.is_empty(),
                "{script}: {found}"
            );
        }
    }
}
