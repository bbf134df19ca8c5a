//! Decides where an action comes from if no `--actions` mapping applies: the project's forge or
//! GitHub.
//!
//! # Design
//!
//! - Every reference has one location, and a failed fetch never falls back to the other server. The
//!   same owner name can belong to different people on the two servers.
//! - `OWNER/REPO` refers to the forge only if `OWNER` also owns one of the project's repositories.
//!   A user who registers the name `actions` on a forge thus cannot replace the actions of other
//!   projects.
//! - The forge is the one that an operator connected to the project. `github.server_url` of a
//!   submitted run is not used, because the submitter could point the agent at any server.
//! - No token is sent. The farm's token for a forge can read repositories that the project may not.
//! - For a job from a bridge, short references mean what they mean to the forge's own runners.

use steading_workflow::action::{GITHUB, RemoteAction};
use steading_workflow::job::{JobKind, JobSpec};

/// The members of the `github` context in which Forgejo and Gitea send their `DEFAULT_ACTIONS_URL`.
const DEFAULT_ACTIONS_URL: [&str; 2] = ["forgejo_default_actions_url", "gitea_default_actions_url"];

/// The default locations of one project's actions. The default value knows only GitHub.
#[derive(Clone, Debug, Default)]
pub struct DefaultSources {
    forges: Vec<Forge>,
}

#[derive(Clone, Debug)]
struct Forge {
    /// The forge's web address, without a trailing `/`.
    url: String,
    short_references: ShortReferences,
}

/// The references without a server that a forge provides.
#[derive(Clone, Debug)]
enum ShortReferences {
    None,
    OfOwner(String),
    All,
}

impl DefaultSources {
    /// The sources of a project whose repositories belong to these owners, each given as
    /// `FORGE_URL/OWNER`.
    pub fn of_project(owner_urls: &[String]) -> Self {
        let owners = owner_urls.iter().filter_map(|url| url.rsplit_once('/'));
        let forges = owners
            .filter_map(|(url, owner)| Forge::new(url, ShortReferences::OfOwner(owner.to_owned())));
        Self { forges: forges.collect() }
    }

    pub(crate) fn of_job(spec: &JobSpec) -> Self {
        match spec.kind() {
            JobKind::ForgeTask(_) => Self::of_forge_task(&spec.contexts["github"]),
            _ => Self::of_project(&spec.forge_owner_urls),
        }
    }

    /// Returns the URL of the action's repository, or `None` if the action is on another server.
    pub(super) fn location_of(&self, action: &RemoteAction) -> Option<String> {
        let RemoteAction { server, owner, repo, .. } = action;
        let url = match self.forges.iter().find(|forge| forge.provides(action)) {
            Some(forge) => &forge.url,
            None if server.is_empty() || server == GITHUB => GITHUB,
            None => return None,
        };
        Some(format!("{url}/{owner}/{repo}"))
    }

    fn of_forge_task(github: &serde_json::Value) -> Self {
        let forge = |member: &str, short| Forge::new(github[member].as_str()?, short);
        let default = DEFAULT_ACTIONS_URL.iter().find_map(|it| forge(it, ShortReferences::All));
        let own = forge("server_url", ShortReferences::None);
        Self { forges: default.into_iter().chain(own).collect() }
    }
}

impl Forge {
    fn new(url: &str, short_references: ShortReferences) -> Option<Self> {
        let is_web = url.starts_with("https://") || url.starts_with("http://");
        is_web.then(|| Self { url: url.trim_end_matches('/').to_owned(), short_references })
    }

    fn provides(&self, action: &RemoteAction) -> bool {
        if !action.server.is_empty() {
            return self.url.eq_ignore_ascii_case(&action.server);
        }
        match &self.short_references {
            ShortReferences::None => false,
            ShortReferences::OfOwner(owner) => owner.eq_ignore_ascii_case(&action.owner),
            ShortReferences::All => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(sources: &DefaultSources, cases: &[(&str, Option<&str>)]) {
        for (action, want) in cases {
            let location = sources.location_of(&action.parse().unwrap());
            assert_eq!(location.as_deref(), *want, "{action}");
        }
    }

    #[test]
    fn only_the_projects_owner_and_full_urls_refer_to_its_forge() {
        check(
            &DefaultSources::of_project(&["https://forge.example/acme".to_owned()]),
            &[
                ("Acme/deploy@v1", Some("https://forge.example/Acme/deploy")),
                ("actions/setup-go@v6", Some("https://github.com/actions/setup-go")),
                ("https://forge.example/ops/lint@v1", Some("https://forge.example/ops/lint")),
                ("https://github.com/acme/deploy@v1", Some("https://github.com/acme/deploy")),
                ("https://other.example/acme/deploy@v1", None),
            ],
        );
    }

    #[test]
    fn bridged_job_follows_the_forges_default_actions_url() {
        let mut github = json!({"server_url": "https://forge.example/"});
        check(
            &DefaultSources::of_forge_task(&github),
            &[
                ("acme/deploy@v1", Some("https://github.com/acme/deploy")),
                ("https://forge.example/ops/lint@v1", Some("https://forge.example/ops/lint")),
            ],
        );
        github["forgejo_default_actions_url"] = "https://data.example/".into();
        check(
            &DefaultSources::of_forge_task(&github),
            &[
                ("acme/deploy@v1", Some("https://data.example/acme/deploy")),
                ("https://data.example/a/b@v1", Some("https://data.example/a/b")),
            ],
        );
    }
}
