//! Builds the claims of a job's identity token.
//!
//! Cloud providers grant permissions based on these claims, so the token omits every value that the
//! farm cannot verify. A trust policy that requires an omitted claim then fails.

use serde_json::{Value, json};
use steading_core::{Project, Tenancy};
use steading_model::{Principal, Trust};
use steading_workflow::LOCK_FILE;
use steading_workflow::job::JobSpec;

use crate::runs::intake::submission::Submission;

/// Token lifetime, in seconds.
const TOKEN_S: u64 = 600;

/// How far the verifier's clock may be behind, in seconds. The `nbf` claim is backdated by this
/// much.
const SKEW_S: u64 = 60;

/// The names of all claims that a token may contain.
pub(super) const NAMES: &[&str] = &[
    "iss",
    "aud",
    "sub",
    "jti",
    "iat",
    "nbf",
    "exp",
    "project",
    "project_id",
    "trust",
    "submitted_by",
    "run_id",
    "run_attempt",
    "runner_environment",
    "event_name",
    "actor",
    "workflow",
    "sha",
    "ref",
    "ref_type",
    "environment",
    "repository",
    "repository_owner",
    "workflow_ref",
    "job_workflow_ref",
];

/// The job that a token describes.
pub(crate) struct Subject<'a> {
    pub(crate) project: &'a Project,
    pub(crate) tenancy: &'a Tenancy,
    pub(crate) submitted_by: &'a Principal,
    /// The run's number and attempt.
    pub(crate) run: (u64, u32),
    pub(crate) submission: &'a Submission,
    /// The workflow's name.
    pub(crate) workflow: &'a str,
    pub(crate) spec: &'a JobSpec,
}

impl Subject<'_> {
    /// Returns the claims for a token with the ID `id`, issued at Unix time `now_s`.
    pub(crate) fn claims(&self, issuer: &str, audience: &str, id: &str, now_s: u64) -> Value {
        let mut claims = json!({
            "iss": issuer,
            "aud": audience,
            "sub": self.sub(),
            "jti": id,
            "iat": now_s,
            "nbf": now_s.saturating_sub(SKEW_S),
            "exp": now_s + TOKEN_S,
            "project": self.project.name.as_str(),
            "project_id": self.project.id.counter().to_string(),
            "trust": self.tenancy.trust.to_string(),
            "submitted_by": self.submitted_by.to_string(),
            "run_id": self.run.0.to_string(),
            "run_attempt": self.run.1.to_string(),
            "runner_environment": "self-hosted",
        });
        if self.tenancy.vouched {
            for (name, value) in self.verified_claims() {
                if let Some(value) = value {
                    claims[name] = value.into();
                }
            }
        }
        claims
    }

    /// Builds the `sub` claim. Its three forms have different prefixes (`submit:`, `repo:`,
    /// `project:`), so a pattern for one form cannot match another.
    fn sub(&self) -> String {
        let Project { name, id, .. } = self.project;
        let project = format!("{}@{}", escape_part(name.as_str()), id.counter());
        if !self.tenancy.vouched {
            return format!("submit:{project}:by:{}", escape_part(self.submitted_by.as_str()));
        }
        let whose = match self.repository() {
            Some(repository) => format!("repo:{}", escape_part(repository)),
            None => format!("project:{project}"),
        };
        match self.environment() {
            Some(environment) => format!("{whose}:environment:{}", escape_part(environment)),
            None if self.submission.is_pull_request() => format!("{whose}:pull_request"),
            None => format!("{whose}:ref:{}", escape_part(&self.submission.git_ref)),
        }
    }

    fn verified_claims(&self) -> [(&'static str, Option<String>); 11] {
        let Submission { event_name, actor, sha, git_ref, file, .. } = self.submission;
        // A pull request's author can give its branch any name, such as `main`. For a pull request,
        // the token therefore includes the ref only if it is under `refs/pull/`.
        let is_named = !self.submission.is_pull_request() || git_ref.starts_with("refs/pull/");
        let git_ref = is_named.then_some(git_ref);
        let ref_type =
            git_ref.map(|it| if it.starts_with("refs/tags/") { "tag" } else { "branch" });
        let repository = self.repository();
        // Escape `@` in the file name. The claim has the form `REPO/FILE@REF`, and anyone who can
        // push could otherwise fake the ref part through a file name.
        let own =
            |file: &str| Some(format!("{}/{}@{}", repository?, file.replace('@', "%40"), git_ref?));
        // A remote workflow has the form `OWNER/REPO/PATH@REF`. A name that ends in a YAML
        // extension is a local file, even if it contains `@`.
        let called = &self.spec.file;
        let is_own = called == file || steading_workflow::is_yaml(called);
        // An overlay file (`.steading/overlay.yml`), extra variables or a lock file can change what
        // a reusable workflow from another repository does. In that case the token omits the
        // reusable workflow's name.
        let Submission { overlay, called: files, env, .. } = self.submission;
        let is_as_written = overlay.is_none() && env.is_empty() && !files.contains_key(LOCK_FILE);
        [
            ("event_name", Some(event_name.clone())),
            ("actor", Some(actor.clone())),
            ("workflow", Some(self.workflow.to_owned())),
            ("sha", Some(sha.clone())),
            ("ref", git_ref.cloned()),
            ("ref_type", ref_type.map(str::to_owned)),
            ("environment", self.environment().map(str::to_owned)),
            ("repository", repository.map(str::to_owned)),
            ("repository_owner", repository.and_then(|it| Some(it.split_once('/')?.0.to_owned()))),
            ("workflow_ref", own(file)),
            (
                "job_workflow_ref",
                if is_own { own(called) } else { is_as_written.then(|| called.clone()) },
            ),
        ]
    }

    /// Returns the repository as an admin spelled it in the project, or `None` if the project does
    /// not list it.
    fn repository(&self) -> Option<&str> {
        let mut listed = self.project.repositories.iter().map(String::as_str);
        listed.find(|listed| listed.eq_ignore_ascii_case(&self.submission.repository))
    }

    /// Returns the job's environment, but only for trusted runs. Any branch can use an environment
    /// that has no protection rules, so the name would prove nothing for other runs.
    fn environment(&self) -> Option<&str> {
        let environment = self.spec.environment.as_ref();
        environment.filter(|_| self.tenancy.trust == Trust::Trusted).map(|it| it.name.as_str())
    }
}

/// Escapes `%` and `:`, so that `text` cannot be read as several parts of a subject. GitHub escapes
/// colons in the same way.
fn escape_part(text: &str) -> String {
    text.replace('%', "%25").replace(':', "%3A")
}

#[cfg(test)]
mod tests {
    use steading_core::Limits;
    use steading_model::{ProjectId, Timestamp};
    use steading_workflow::job::EnvironmentSpec;

    use super::*;

    #[test]
    fn subject_includes_branch_or_environment_only_if_verified() {
        let sub = |change: fn(&mut Case)| claims(change)["sub"].as_str().unwrap().to_owned();
        assert_eq!(sub(|_| ()), "repo:acme/web:ref:refs/heads/main");
        assert_eq!(sub(|it| it.deploys("live")), "repo:acme/web:environment:live");
        assert_eq!(sub(|it| it.deploys("a:ref:b%")), "repo:acme/web:environment:a%3Aref%3Ab%25");
        assert_eq!(sub(|it| it.project.repositories.clear()), "project:web@7:ref:refs/heads/main");
        assert_eq!(sub(Case::is_a_pull_request), "repo:acme/web:pull_request");
        let of_a_branch = |it: &mut Case| {
            it.deploys("live");
            it.tenancy.trust = Trust::Own;
            it.submission.git_ref = "refs/heads/x:environment:live".into();
        };
        assert_eq!(sub(of_a_branch), "repo:acme/web:ref:refs/heads/x%3Aenvironment%3Alive");
        assert_eq!(claims(of_a_branch).get("environment"), None);
    }

    #[test]
    fn token_omits_unverified_values() {
        let claims = claims(|it| {
            it.deploys("live");
            (it.tenancy.trust, it.tenancy.vouched) = (Trust::Own, false);
        });
        assert_eq!(claims["sub"], "submit:web@7:by:admin%3Aada");
        for said in ["acme", "main", "live", "ci.yml", "push", "octocat", "c0ffee", "Title"] {
            assert!(!claims.to_string().contains(said), "{said} in {claims}");
        }
    }

    #[test]
    fn file_and_branch_names_cannot_spoof_claims() {
        let of_pull_request = claims(Case::is_a_pull_request);
        assert!(!of_pull_request.to_string().contains("main"), "{of_pull_request}");
        for (file, want) in [
            ("ci.yml", "acme/web/ci.yml@refs/heads/main"),
            ("acme/all/deploy.yml@v1", "acme/all/deploy.yml@v1"),
            ("acme/all/deploy.yml@v1.yml", "acme/web/acme/all/deploy.yml%40v1.yml@refs/heads/main"),
        ] {
            assert_eq!(claims(|it| it.spec.file = file.into())["job_workflow_ref"], want);
        }
        let pinned = claims(|it| {
            it.spec.file = "acme/all/deploy.yml@v1".into();
            it.submission.called.insert(LOCK_FILE.into(), String::new());
        });
        assert_eq!(pinned.get("job_workflow_ref"), None);
    }

    #[test]
    fn discovery_lists_every_claim() {
        let claims = claims(|it| it.deploys("live"));
        assert_eq!(claims.as_object().unwrap().keys().collect::<Vec<_>>(), NAMES);
    }

    struct Case {
        project: Project,
        tenancy: Tenancy,
        submission: Submission,
        spec: JobSpec,
    }

    impl Case {
        fn deploys(&mut self, name: &str) {
            self.spec.environment =
                Some(EnvironmentSpec { name: name.into(), url: None, vars: Default::default() });
        }

        fn is_a_pull_request(&mut self) {
            (self.tenancy.trust, self.submission.event_name) = (Trust::Own, "pull_request".into());
        }
    }

    /// Returns the claims for a trusted push to `main`, modified by `change`.
    fn claims(change: impl FnOnce(&mut Case)) -> Value {
        let id = ProjectId::from_counter(7);
        let mut case = Case {
            project: Project {
                id,
                name: "web".parse().unwrap(),
                repositories: vec!["acme/web".into()],
                trusted_refs: Vec::new(),
                forks_off: false,
                limits: Limits::default(),
                created: Timestamp::default(),
                configured: true,
                isolates_regular_runs: false,
                removed: false,
            },
            tenancy: Tenancy::new(id, Trust::Trusted, true, ""),
            submission: Submission {
                file: "ci.yml".into(),
                event_name: "push".into(),
                git_ref: "refs/heads/main".into(),
                sha: "c0ffee".into(),
                repository: "Acme/web".into(),
                actor: "octocat".into(),
                ..Submission::default()
            },
            spec: JobSpec { file: "ci.yml".into(), ..JobSpec::default() },
        };
        change(&mut case);
        let Case { project, tenancy, submission, spec } = &case;
        let submitted_by = &"admin:ada".parse().unwrap();
        let (run, workflow) = ((3, 1), "Title");
        Subject { project, tenancy, submitted_by, run, submission, workflow, spec }.claims(
            "https://farm",
            "cloud",
            "1",
            1_000,
        )
    }
}
