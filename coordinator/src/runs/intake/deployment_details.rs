//! Extracts what a deployment request needs from a submission: the people involved, the options
//! that the run was given, and whether `stead promote` or `stead rollback` started the run.

use std::sync::Arc;

use serde_json::Value;
use steading_core::{CommitSource, DeployOrder, NewDeploy, alias_of};
use steading_model::Principal;
use steading_model::limits::{NAME_BYTES_MAX, REF_BYTES_MAX, truncate_utf8};
use steading_planner::PlannedDeployment;

use super::submission::Submission;

/// Maximum stored length of a commit's title, in bytes.
const TITLE_BYTES_MAX: usize = 100;

/// Maximum length of the run's options as shown to approvers, in bytes. If they do not fit, each
/// name and value is cut to `OPTION_PART_BYTES_MAX`.
const OPTIONS_BYTES_MAX: usize = 1_000;
const OPTION_PART_BYTES_MAX: usize = 80;

impl Submission {
    /// Builds the deployment record for a job. `opens` is true for `stead run`, which creates a
    /// missing environment without rules.
    pub(super) fn deploy(
        &self,
        PlannedDeployment { environment, release, rolls_out, one_way, deployment }: PlannedDeployment,
        opens: bool,
    ) -> Arc<NewDeploy> {
        // A promotion or rollback (`order`) applies only to the job that deploys the same release
        // to the same environment. Other jobs make ordinary deployment requests.
        let order = self
            .order
            .as_ref()
            .filter(|it| (&it.environment, &it.release) == (&environment, &release));
        let order = order.and_then(|it| {
            Some(DeployOrder {
                by: it.by.parse().ok()?,
                is_rollback: it.rollback,
                supersede: it.supersede,
            })
        });
        Arc::new(NewDeploy {
            environment,
            release,
            source: self.source_of(None),
            rolls_out,
            irreversible: one_way,
            creates_environment: opens,
            order,
            description: self.options_summary(),
            is_auxiliary: deployment == Some(false),
        })
    }

    /// Summarizes the run's options for approvers. Short items come before input values, and long
    /// values are truncated so that they cannot hide others.
    fn options_summary(&self) -> String {
        let (all, left_out) = match self.format_options(usize::MAX) {
            (all, 0) if all.len() <= OPTIONS_BYTES_MAX => (all, 0),
            _ => self.format_options(OPTION_PART_BYTES_MAX),
        };
        if left_out > 0 { format!("{all}; and {left_out} more") } else { all }
    }

    /// Formats the options with each name and value cut to `bytes_max`. Also returns how many
    /// options did not fit.
    fn format_options(&self, bytes_max: usize) -> (String, usize) {
        let short = |text: &str| match truncate_utf8(text, bytes_max) {
            part if part.len() < text.len() => format!("{part}…"),
            whole => whole.to_owned(),
        };
        let part =
            (!self.part.is_whole()).then(|| format!("only {}", short(&self.part.to_string())));
        let secrets = (!self.secrets.is_empty()).then(|| "--secret".to_owned());
        let env = self.env.keys().map(|it| format!("--env {}", short(it)));
        let vars = self.own_vars.iter().map(|it| format!("--var {}", short(it)));
        let inputs = self.given_inputs().into_iter().filter(|_| self.order.is_none());
        let inputs = inputs.map(|(name, it)| format!("input {}={}", short(name), short(&it)));
        let (mut all, mut left_out) =
            (format!("{} on {}", short(&self.file), short(&self.git_ref)), 0);
        for part in part.into_iter().chain(secrets).chain(env).chain(vars).chain(inputs) {
            match all.len() + part.len() < OPTIONS_BYTES_MAX {
                true => all.extend(["; ", &part]),
                false => left_out += 1,
            }
        }
        (all, left_out)
    }

    /// Describes the run's commit and the people involved, who may be barred from approving its
    /// deployment.
    ///
    /// The actor is listed both as a forge account and as a certificate name. At worst, that bars
    /// an unrelated approver with the same name.
    pub(crate) fn source_of(&self, submitter: Option<&Principal>) -> CommitSource {
        let text =
            |pointer: &str| self.event.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let alias = |kind: &str, name: &str| {
            (!name.is_empty()).then(|| {
                format!("{kind}:{}", truncate_utf8(&name.to_lowercase(), NAME_BYTES_MAX / 2))
            })
        };
        let accounts =
            [&*self.actor, text("/head_commit/author/username"), text("/pull_request/user/login")];
        let mut parties: std::collections::BTreeSet<String> =
            accounts.into_iter().filter_map(|it| alias("forge", it)).collect();
        parties.extend(self.actor.parse().ok().iter().chain(submitter).map(alias_of));
        parties.extend(alias("mail", text("/head_commit/committer/email")));
        let title = ["/head_commit/message", "/pull_request/title", "/release/name"]
            .into_iter()
            .find_map(|it| text(it).lines().next());
        CommitSource {
            git_ref: truncate_utf8(&self.git_ref, REF_BYTES_MAX).to_owned(),
            commit: self.sha.clone(),
            title: truncate_utf8(title.unwrap_or_default(), TITLE_BYTES_MAX).to_owned(),
            parties,
            author: alias("mail", &self.author)
                .or_else(|| alias("mail", text("/head_commit/author/email")))
                .unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_summary_lists_all_options_or_counts_omitted_ones() {
        let mut it = Submission { file: "ci.yml".into(), git_ref: "main".into(), ..<_>::default() };
        it.inputs = [("a".into(), "x".repeat(500))].into();
        assert_eq!(it.options_summary(), format!("ci.yml on main; input a={}", "x".repeat(500)));
        it.inputs = [("a".into(), "x".repeat(5_000)), ("checks".into(), "off".into())].into();
        it.secrets = "sealed/1".into();
        let want =
            format!("ci.yml on main; --secret; input a={}…; input checks=off", "x".repeat(80));
        assert_eq!(it.options_summary(), want);
        it.event = serde_json::json!({"inputs": {"checks": "on", "dry": false}});
        assert_eq!(it.options_summary(), want + "; input dry=false");
        it.event = Value::Null;
        it.env = (0..100).map(|it| (format!("NAME_{it:03}"), String::new())).collect();
        assert!(
            it.options_summary().ends_with("--env NAME_060; and 41 more"),
            "{}",
            it.options_summary()
        );
    }
}
