//! `stead promote` and `stead rollback`, which run the environment's workflow on the source
//! snapshot from which the release was built.
//!
//! The workflow file comes from that snapshot too, not from the default branch, because that is the
//! version that was tested and approved. Neither command needs the forge, and a rollback runs no
//! script that is newer than the release that it restores.

use std::collections::BTreeMap;

use serde_json::json;
use steading_cas::tree::{self, Entry};
use steading_core::{DeployOrder, Project, Release, RequestStage, State};
use steading_model::limits::PIPELINE_BYTES_MAX;
use steading_model::{DigestFunction, Principal, RunId, Trust};
use steading_proto::v1;
use steading_workflow::job::import_spec::OVERLAY_FILE;
use steading_workflow::{gather_called_workflows, parse_with};
use tonic::Status;

use super::{Promoter, now};
use crate::runs::intake::admission::{Sources, admit, check_source, existing_run};
use crate::runs::intake::documents::ProjectDocuments;
use crate::runs::intake::submission::{Ordered, Submission, ValidatedRequest};
use crate::runs::intake::trust;
use crate::util::blocking::blocking;
use crate::util::rpc::{invalid, refused};

const EVENT: &str = "workflow_dispatch";

impl Promoter {
    /// Starts the run for a promotion or rollback. Returns the run and the release number.
    pub(crate) async fn promote(
        &self,
        state: &State,
        project: &Project,
        by: Principal,
        wanted: v1::PromoteRequest,
    ) -> Result<(RunId, u64), Status> {
        if matches!(self.documents.site(), steading_planner::ExecutionSite::LocalMachine(_)) {
            return Err(refused(
                "this command requires a farm; to deploy locally, run `stead run FILE \
                 --environment NAME --input environment=NAME --input release=DIGEST`",
            ));
        }
        let name = wanted.environment.to_lowercase();
        let row = state.environment(project.id, &name).ok_or_else(|| {
            refused(format!(
                "project `{}` has no environment `{name}`: see `stead environment list`",
                project.name
            ))
        })?;
        if row.policy.workflow.is_empty() {
            return Err(refused(format!(
                "environment `{name}` has no deployment workflow: set `workflow` in its \
                 definition and apply it"
            )));
        }
        let (number, release) =
            resolve_release(state, project, (&name, &wanted)).map_err(refused)?;
        if wanted.rollback {
            let order =
                DeployOrder { by: by.clone(), is_rollback: true, supersede: wanted.supersede };
            state
                .check_rollback(
                    now(state),
                    (project.name.as_str(), project.id, &name),
                    &order,
                    release,
                )
                .map_err(refused)?;
        } else {
            state.check_voucher(&project.name, release).map_err(refused)?;
        }
        let order = Ordered {
            by: by.to_string(),
            environment: name.clone(),
            release: format!("release-{number}"),
            rollback: wanted.rollback,
            supersede: wanted.supersede,
        };
        let (documents, own, file) =
            (self.documents.of(project.id.into()), release.clone(), row.policy.workflow.clone());
        let submission = blocking(move || submission(&documents, &own, file, order)).await??;
        if let Some(why) =
            trust::revocation_reason(state, project, &submission).filter(|_| !wanted.rollback)
        {
            return Err(refused(why));
        }
        let said = json!([
            project.id.counter(),
            by.as_str(),
            wanted.request_id,
            wanted.environment,
            wanted.release,
            wanted.rollback
        ]);
        let body =
            steading_cas::hash::digest_of(DigestFunction::Blake3, said.to_string().as_bytes());
        let received = ValidatedRequest {
            project: project.name.clone(),
            request_id: format!("promote-{:.32}", body.hash_hex()).parse().map_err(invalid)?,
            source: submission.source.parse().map_err(invalid)?,
            git: submission.git.parse().ok(),
            submission,
            secrets: BTreeMap::new(),
            trust_max: Trust::Trusted,
            ref_is_known: true,
        };
        // A rollback skips this check, so that a cost limit cannot block it.
        if !wanted.rollback
            && let Some(run) =
                existing_run(&self.replica, &self.prices, &received, &Principal::event(), &body)?
        {
            return Ok((run, number));
        }
        let asked = (Principal::event(), body, release.tenancy.clone());
        Ok((
            admit(&self.replica, &self.documents, Sources::default(), asked, received).await?.0,
            number,
        ))
    }
}

fn resolve_release<'a>(
    state: &'a State,
    project: &Project,
    (name, wanted): (&'a str, &v1::PromoteRequest),
) -> Result<(u64, &'a Release), String> {
    if !wanted.rollback {
        return state.find_release(project.id, None, &wanted.release);
    }
    let (of, digest) = match wanted.release.rsplit_once('@') {
        Some(both) => both,
        None if wanted.release.starts_with("sha256:") => ("", wanted.release.as_str()),
        None => (wanted.release.as_str(), ""),
    };
    let targets =
        Vec::from_iter(state.targets(project.id, name).filter(|it| of.is_empty() || it.0 == of));
    // Use the release that was actually deployed, not a later release with the same digest.
    let stays = Vec::from_iter(targets.iter().filter_map(|(_, it)| match digest {
        "" => it.rollback_target(),
        _ => it.history.iter().rfind(|it| it.digest.starts_with(digest) && !it.rolled_back),
    }));
    let mut rollouts = targets.iter().filter_map(|it| it.1.rollout.as_ref());
    if let Some(job) = rollouts
        .find(|it| digest.is_empty() && !it.status.phase.is_over())
        .and_then(|it| state.job(it.job))
    {
        return Err(format!(
            "a rollout is in progress in `{name}`: run `stead cancel {}` to roll it back, or \
             pass `--to DIGEST --supersede` to go back to an earlier release",
            job.run
        ));
    }
    // Refuse while a deployment is running, because its success would change the rollback target.
    let deploys = state.deploy_requests(project.id).map(|it| it.1).find(|it| {
        let release = state.release(project.id, it.release).map(|it| &it.definition);
        let target = targets.iter().find(|(of, _)| release.is_some_and(|it| it.name == *of));
        let live = target.and_then(|it| it.1.history.last());
        (it.stage, &*it.environment, digest) == (RequestStage::Started, name, "")
            && live.is_some_and(|live| live.digest != state.subject_of(project.id, it))
            && state.rollout_of(it.job).is_none()
            && state.deploy(it.job).is_some_and(|it| !it.definition.is_auxiliary)
    });
    if let Some(job) = deploys.and_then(|it| state.job(it.job)) {
        return Err(format!(
            "{0} is currently deploying to `{name}`: try again after it finishes, cancel it \
             with `stead cancel {0}`, or pass `--to DIGEST --supersede`",
            job.run
        ));
    }
    match stays[..] {
        _ if digest.is_empty() && targets.len() > 1 => Err(format!(
            "specify which release name to roll back: {}",
            Vec::from_iter(targets.iter().map(|it| it.0)).join(", ")
        )),
        [stay] => state
            .release(project.id, stay.release)
            .map(|it| (stay.release, it))
            .ok_or_else(|| "the release to roll back to is no longer retained".to_owned()),
        [] => Err(format!(
            "nothing to roll back to: no matching release was previously live in `{name}`, \
             other than releases that were rolled back; see `stead environment show {name}`"
        )),
        _ => Err("this digest was live under several release names: use `NAME@DIGEST`".to_owned()),
    }
}

/// Builds the submission that runs the workflow `file` from the release's source snapshot. Blocks.
fn submission(
    documents: &ProjectDocuments,
    release: &Release,
    file: String,
    order: Ordered,
) -> Result<Submission, Status> {
    let made = &documents.submission(&release.submission)?.submission;
    let root = made
        .source
        .parse()
        .map_err(|_| Status::data_loss("the release has an invalid source digest"))?;
    let _held = check_source(documents.front(), &root)?;
    let source = tree::load(documents.front().store(), &root)
        .map_err(|error| Status::data_loss(error.to_string()))?;
    // A repository file whose path looks like `OWNER/REPO/PATH@REF` must not be loaded in place of
    // the remote workflow with that name.
    let is_own = |path: &str| !path.contains('@') || steading_workflow::is_yaml(path);
    let mut text_of = |path: &str| match source.get(path.trim_start_matches("./")) {
        Some(Entry::File(it)) if is_own(path) && it.digest.size <= PIPELINE_BYTES_MAX as u64 => {
            Ok::<_, Status>(String::from_utf8(documents.read("workflow", &it.digest)?.into()).ok())
        }
        // Remote workflows are taken from the run that built the release.
        _ => Ok(made.called.get(path).cloned()),
    };
    let pipeline = text_of(&file)?
        .ok_or_else(|| refused(format!("the release's commit has no workflow `{file}`")))?;
    let (overlay, called) = (
        text_of(OVERLAY_FILE)?,
        gather_called_workflows(&file, pipeline.as_bytes(), &mut text_of)?,
    );
    let parsed =
        parse_with(&file, pipeline.as_bytes(), overlay.as_ref().map(String::as_bytes), &called);
    let parsed = parsed
        .map_err(|all| refused(all.first().map(ToString::to_string).unwrap_or_default()))?
        .pipeline;
    let takes = |name: &str| parsed.inputs(EVENT).iter().any(|it| it.name == name);
    if !takes("release") {
        return Err(refused(format!(
            "`{file}` has no `release` input: add `on: {{{EVENT}: {{inputs: {{release: {{}}, \
             environment: {{}}}}}}}}` to the workflow and `x-steading: {{release: '${{{{ \
             inputs.release }}}}'}}` to its job"
        )));
    }
    let given = [
        ("release", &order.release),
        ("environment", &order.environment),
        ("name", &release.definition.name),
    ];
    let inputs: BTreeMap<String, String> = given
        .into_iter()
        .filter(|it| takes(it.0))
        .map(|(name, it)| (name.to_owned(), it.clone()))
        .collect();
    let title = format!(
        "{} {} to {}",
        if order.rollback { "Roll back" } else { "Promote" },
        release.definition.name,
        order.environment
    );
    let event = json!({"inputs": inputs, "ref": made.git_ref, "repository": made.event["repository"], "sender": {"login": order.by}, "release": {"name": title}});
    let (source, git, git_ref, sha) =
        (made.source.clone(), made.git.clone(), made.git_ref.clone(), made.sha.clone());
    Ok(Submission {
        file,
        pipeline,
        overlay,
        called,
        source,
        git,
        git_ref,
        sha,
        event,
        inputs,
        event_name: EVENT.to_owned(),
        repository: made.repository.clone(),
        repository_url: made.repository_url.clone(),
        server: made.server.clone(),
        author: made.author.clone(),
        is_protected: made.is_protected,
        actor: order.by.clone(),
        order: Some(order),
        ..Submission::default()
    })
}
