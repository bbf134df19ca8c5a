//! Parses and validates the inputs of `actions/checkout`, as documented in the action's README.

use std::path::{Component, Path, PathBuf};

use serde_json::Value;
use steading_cas::source::Depth;
use steading_model::{FailureClass, is_commit};

use crate::runner::builtin::{With, input};
use crate::runner::outcome::StepEnd;
use crate::runner::state::JobState;

/// The settings of one checkout step.
pub(super) struct Checkout {
    /// The repository, as `owner/name`.
    pub(super) repository: String,
    /// The ref or commit that Git must fetch. `None` if the checkout uses the run's source
    /// snapshot. An empty string means the default branch.
    pub(super) remote_ref: Option<String>,
    /// The commit that `remote_ref` pointed to when the run started.
    pub(super) pinned_commit: Option<String>,
    /// The ref under which the run's source snapshot is checked out.
    pub(super) source_ref: String,
    /// The run's own branch or tag, if `ref` names it. The checkout follows it to its newest commit.
    pub(super) follows: Option<String>,
    /// The head branch, if the run only simulates a pull request event. The branch stays at the
    /// run's commit regardless of `origin`.
    pub(super) synthetic_pr_branch: Option<String>,
    /// The head commit of the run's pull request.
    pub(super) pull_head: Option<String>,
    /// The job has `needs`, so an earlier job may have pushed.
    pub(super) has_earlier_jobs: bool,
    /// The checkout directory, relative to the workspace.
    pub(super) path: PathBuf,
    pub(super) clean: bool,
    pub(super) depth: Depth,
    /// The URL of the `origin` remote.
    pub(super) url: String,
    /// True if the snapshot's repository has no remote, so `url` is a placeholder.
    pub(super) has_no_remote: bool,
    /// The HTTP origin that receives the token. It is also set when an SSH key is used, because
    /// submodules may need the token.
    pub(super) origin: Option<String>,
    pub(super) token: String,
    pub(super) ssh: Option<Ssh>,
    pub(super) persist_credentials: bool,
    pub(super) filter: Option<String>,
    pub(super) sparse: Vec<String>,
    pub(super) sparse_cone: bool,
    pub(super) progress: bool,
    pub(super) lfs: bool,
    pub(super) submodules: Submodules,
}

/// The `ssh-key` input and its related settings.
pub(super) struct Ssh {
    pub(super) key: String,
    pub(super) known_hosts: String,
    pub(super) strict: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Submodules {
    No,
    Yes,
    Recursive,
}

impl Checkout {
    pub(super) fn read(state: &JobState<'_>, with: &With) -> Result<Self, StepEnd> {
        let ssh = input(with, "ssh-key").map(|key| Ssh {
            key: key.to_owned(),
            known_hosts: input(with, "ssh-known-hosts").unwrap_or_default().to_owned(),
            strict: flag(with, "ssh-strict", true),
        });
        let own = state.github_member("repository").unwrap_or_default();
        let given = input(with, "repository");
        let repository = given.unwrap_or(&own).to_owned();
        let parts: Vec<&str> = repository.split('/').collect();
        let plain = |part: &&str| !["", ".", "..", ".git"].contains(part) && !part.starts_with('-');
        if given.is_some() && (parts.len() != 2 || !parts.iter().all(plain)) {
            return Err(config_failure(&format!(
                "actions/checkout: invalid `repository`: expected `owner/name`, found \
                 `{repository}`"
            )));
        }
        let git_ref = input(with, "ref").unwrap_or_default();
        if git_ref.starts_with('-') || git_ref.contains(char::is_whitespace) {
            return Err(config_failure(&format!(
                "actions/checkout: invalid `ref`: `{git_ref}` is not a valid Git ref"
            )));
        }
        let token =
            input(with, "token").map(str::to_owned).or_else(|| state.secrets.named("GITHUB_TOKEN"));
        let token = token.unwrap_or_default().trim().to_owned();
        let server = input(with, "github-server-url").map(|it| it.trim_end_matches('/').to_owned());
        let forge = state.github_member("server_url").unwrap_or_default();
        let ours = match server.as_ref().is_none_or(|it| it.eq_ignore_ascii_case(&forge)) {
            true => source_ref_names(state, !token.is_empty() || ssh.is_some())
                .any(|known| known == git_ref),
            // For another server, use the run's snapshot only if `ref` is its commit ID. A branch
            // with the same name there may point to any commit.
            false => state.github_member("sha").is_some_and(|it| it == git_ref),
        };
        let own = repository.eq_ignore_ascii_case(&own);
        if !(own && git_ref.is_empty() || flag(with, "allow-unsafe-pr-checkout", false))
            && is_untrusted_fork_checkout(&state.spec.contexts["github"], &repository, git_ref)
        {
            return Err(config_failure(&format!(
                "actions/checkout: refusing to check out fork pull request code (`{repository}` \
                 at `{git_ref}`) because this event has access to the base repository's secrets; \
                 use the `pull_request` event, or set `allow-unsafe-pr-checkout: true` if no \
                 step runs that code"
            )));
        }
        let is_the_runs = own && (ours || git_ref.is_empty());
        // A job dispatched by Forgejo or Gitea has no source snapshot, so Git must fetch the
        // commit.
        let at_forge = is_the_runs && state.spec.kind().is_bridged();
        let at = state.github_member("sha").filter(|_| at_forge && git_ref.is_empty());
        let elsewhere = match at {
            Some(_) => state.github_member("ref"),
            None => (at_forge || !is_the_runs).then(|| git_ref.to_owned()),
        };
        // Do not check out a merge commit under the head branch's name, because a push would
        // publish the merge there.
        let github = &state.spec.contexts["github"];
        let head = &github["event"]["pull_request"]["head"]["sha"];
        let is_head = !git_ref.is_empty() && github["head_ref"] == git_ref;
        let named = match is_head && (head.is_null() || *head == github["sha"]) {
            true => format!("refs/heads/{git_ref}"),
            false => state.github_member("ref").unwrap_or_default(),
        };
        let follows = match is_head {
            true => Some(format!("refs/heads/{git_ref}")),
            false => state.github_member("ref").filter(|_| !is_commit(git_ref)),
        };
        // Do not follow the ref to its newest commit in two cases. A pull request's ref may have
        // gained commits that nobody approved. A run that promotes or rolls back a release must use
        // the commit that built the release.
        let is_promotion =
            github["event_name"] == "workflow_dispatch" && !github["event"]["release"].is_null();
        let follows = follows.filter(|name| {
            elsewhere.is_none()
                && !git_ref.is_empty()
                && !name.starts_with("refs/pull/")
                && !is_promotion
        });
        // Detect a simulated pull request event, which has no merge commit and no head repository.
        // Only then is the head branch safe to use: a real pull request may come from a fork, whose
        // branch can have the same name as any branch of `origin`.
        let is_simulated =
            github["event"]["pull_request"]["head"].get("repo").is_none() && *head == github["sha"];
        // Skip a head branch that is also the base branch. Pointing it at the run's commit would
        // leave the pull request with an empty diff.
        let pulled = state
            .github_member("head_ref")
            .filter(|name| is_simulated && github["base_ref"] != **name);
        let pull_head = head.as_str().filter(|_| is_head).map(str::to_owned);
        // For the run's own repository, use the remote URL recorded with its source snapshot.
        let known = state
            .github_member("repositoryUrl")
            .filter(|url| own && server.is_none() && !url.starts_with("git://"));
        // A repository name that starts with `local/` is a placeholder. Anyone could own that name
        // on the Git server.
        let is_nowhere =
            own && repository.starts_with("local/") && known.is_none() && server.is_none();
        if is_nowhere && !is_the_runs {
            return Err(config_failure(&format!(
                "actions/checkout: cannot fetch `{git_ref}` because the source repository has no \
                 remote; add a remote, or check out that ref locally and run again"
            )));
        }
        let server = server.unwrap_or(forge);
        let server = server.trim_end_matches('/');
        let url = known.unwrap_or_else(|| format!("{server}/{repository}"));
        let with_key = ssh_url(&url, server, input(with, "ssh-user").unwrap_or("git"));
        let path = input(with, "path").unwrap_or(".");
        let sparse = input(with, "sparse-checkout").unwrap_or_default();
        let submodules = match input(with, "submodules").map(str::to_ascii_lowercase).as_deref() {
            Some("recursive") => Submodules::Recursive,
            Some("true") => Submodules::Yes,
            _ => Submodules::No,
        };
        Ok(Self {
            remote_ref: elsewhere,
            pinned_commit: at,
            source_ref: named,
            follows,
            synthetic_pr_branch: pulled,
            pull_head,
            has_earlier_jobs: state.spec.contexts["needs"]
                .as_object()
                .is_some_and(|it| !it.is_empty()),
            path: destination(&state.workspace.step_paths().workspace, path)?,
            clean: flag(with, "clean", true),
            depth: depth(with),
            origin: origin(&url),
            url: with_key.filter(|_| ssh.is_some() && !is_nowhere).unwrap_or(url),
            has_no_remote: is_nowhere,
            token,
            ssh,
            // Unlike the other boolean inputs, an empty value means false.
            persist_credentials: flag(
                with,
                "persist-credentials",
                !with.contains_key("persist-credentials"),
            ),
            filter: input(with, "filter").map(str::to_owned),
            sparse: sparse
                .lines()
                .map(str::trim)
                .filter(|l| !l.is_empty())
                .map(str::to_owned)
                .collect(),
            sparse_cone: flag(with, "sparse-checkout-cone-mode", true),
            progress: flag(with, "show-progress", true),
            lfs: flag(with, "lfs", false),
            submodules,
            repository,
        })
    }

    /// Whether the result depends on the current state of `origin`, and not only on the run's commit.
    pub(super) fn depends_on_origin(&self) -> bool {
        !self.has_no_remote && (self.follows.is_some() || self.depth.tags)
    }

    /// Returns the checkout directory as seen by steps. Like Git's paths, it has no trailing slash.
    pub(super) fn directory(&self, state: &JobState<'_>) -> PathBuf {
        let mut folder = state.workspace.step_paths().workspace.clone();
        folder.extend(self.path.components());
        folder
    }
}

/// Returns `SCHEME://HOST[:PORT]` for an HTTP(S) URL. Other URLs cannot use a token and yield
/// `None`.
fn origin(url: &str) -> Option<String> {
    let after = url.strip_prefix("https://").or(url.strip_prefix("http://"))?;
    let end = url.len() - after.len() + after.find('/').unwrap_or(after.len());
    Some(url[..end].to_owned())
}

/// Converts a repository's HTTP(S) URL to its SSH address. The port and any path prefix of `server`
/// are dropped.
fn ssh_url(url: &str, server: &str, user: &str) -> Option<String> {
    let rest = url.strip_prefix("https://").or(url.strip_prefix("http://"))?;
    let (place, path) = rest.split_once('/')?;
    let host = place.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
    let path = url.strip_prefix(server).and_then(|it| it.strip_prefix('/')).unwrap_or(path);
    let path = path.trim_end_matches('/');
    let path = path.strip_suffix(".git").unwrap_or(path);
    Some(format!("{user}@{}:{path}.git", host.map_or(place, |(host, _)| host)))
}

/// Returns the `ref` values for which a checkout uses the run's source snapshot.
fn source_ref_names(state: &JobState<'_>, may_push: bool) -> impl Iterator<Item = String> {
    let github = &state.spec.contexts["github"];
    let (event, pull) = (&github["event"], &github["event"]["pull_request"]);
    // A fork's branch can have the same name as a branch of the base repository.
    let from = &pull["head"]["repo"]["id"];
    let is_fork = [&event["repository"]["id"], &pull["base"]["repo"]["id"]]
        .iter()
        .any(|own| !own.is_null() && *own != from && !pull.is_null());
    // If a job with credentials checks out a real pull request by branch name, it usually pushes to
    // that branch. It then needs the remote branch instead of the snapshot.
    let pushes = may_push && !from.is_null() && !state.spec.kind().is_bridged();
    let by_head = !pushes && !is_fork && github["event_name"] != "pull_request_target";
    let names = ["ref", "ref_name", "sha"].into_iter().chain(by_head.then_some("head_ref"));
    names.filter_map(|name| state.github_member(name))
}

/// Whether the checkout would fetch a fork's pull request code during a privileged event. The
/// original action refuses this since v7, and in the latest release of each earlier major version.
fn is_untrusted_fork_checkout(github: &Value, repository: &str, git_ref: &str) -> bool {
    let event = &github["event"];
    let (pull, run) = (&event["pull_request"], &event["workflow_run"]);
    let (from, commits) = match (github["event_name"].as_str(), run["event"].as_str()) {
        (Some("pull_request_target"), _) => {
            (&pull["head"]["repo"], [&pull["head"]["sha"], &pull["merge_commit_sha"]])
        }
        // For this trigger, `head_sha` is a commit of the base repository.
        (Some("workflow_run"), Some("pull_request_target")) => {
            (&run["head_repository"], [&run["head_commit"]["id"]; 2])
        }
        (Some("workflow_run"), Some(cause)) if cause.starts_with("pull_request") => {
            (&run["head_repository"], [&run["head_commit"]["id"], &run["head_sha"]])
        }
        _ => return false,
    };
    let ids = from["id"].as_u64().zip(event["repository"]["id"].as_u64());
    let is = |value: &Value, text: &str| {
        value.as_str().is_some_and(|it| !it.is_empty() && it.eq_ignore_ascii_case(text))
    };
    ids.is_some_and(|(from, own)| from != own)
        && (is(&from["full_name"], repository)
            || git_ref.starts_with("refs/pull/")
            || commits.iter().any(|it| is(it, git_ref)))
}

/// Parses a boolean input. As in the original action, any value other than `true` is false.
fn flag(with: &With, name: &str, default: bool) -> bool {
    input(with, name).map_or(default, |value| value.eq_ignore_ascii_case("true"))
}

/// Parses `fetch-depth` and `fetch-tags`. As in the original action, a depth that is not a number
/// or is less than 1 means the full history.
fn depth(with: &With) -> Depth {
    let commits = input(with, "fetch-depth").map_or(Some(1.0), |text| text.parse::<f64>().ok());
    let commits = commits.filter(|commits| *commits >= 1.0).unwrap_or(0.0);
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "saturates")]
    let depth = Depth { commits: commits as u32, tags: flag(with, "fetch-tags", false) };
    if depth.commits == 0 { Depth::ALL } else { depth }
}

/// Returns the checkout directory relative to the workspace. The check is lexical, and symlinks are
/// checked when the directory is opened.
fn destination(workspace: &Path, path: &str) -> Result<PathBuf, StepEnd> {
    let relative = Path::new(path);
    let relative = relative.strip_prefix(workspace).unwrap_or(relative);
    let mut inside = PathBuf::new();
    for part in relative.components() {
        match part {
            Component::Normal(name) => inside.push(name),
            Component::CurDir => (),
            _ => return Err(outside_workspace_failure(relative)),
        }
    }
    Ok(inside)
}

pub(super) fn outside_workspace_failure(path: &Path) -> StepEnd {
    config_failure(&format!(
        "actions/checkout: `path: {}` is outside the workspace",
        path.display()
    ))
}

pub(super) fn config_failure(message: &str) -> StepEnd {
    StepEnd::failed(FailureClass::Config, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_url_drops_the_servers_port_and_path_prefix() {
        for (url, want) in [
            ("https://forge.example/o/r", Some("git@forge.example:o/r.git")),
            ("http://forge.example:3000/a/o/r.git/", Some("git@forge.example:a/o/r.git")),
            ("https://forge.example/gitea/o/r", Some("git@forge.example:o/r.git")),
            ("https://[::1]/o/r", Some("git@[::1]:o/r.git")),
            ("https://[::1]:8443/o/r", Some("git@[::1]:o/r.git")),
            ("/srv/o/r", None),
        ] {
            assert_eq!(ssh_url(url, "https://forge.example/gitea", "git").as_deref(), want);
        }
    }
}
