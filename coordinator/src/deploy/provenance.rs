//! Creates a release and its provenance (SLSA v1.0, build level 2) from a job's files or image.
//!
//! The statement contains facts that the coordinator knows or has hashed itself. Only two inputs
//! come from the job: which files or image to release, and which release it was derived from.
//! Statements are stored unsigned and signed on request, so every retained release is signed with
//! the current key.

use std::io::Read as _;
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use serde_json::{Value, json};
use steading_cas::TieredStore;
use steading_cas::tree::{self, Entry};
use steading_core::{Job, Lease, NewRelease, Promotion, Rejection, Release, Run, State};
use steading_model::{Digest, DigestFunction, ProjectId, Role, Trust};
use steading_planner::ExecutionSite;
use steading_proto::v1;
use steading_raft::ProposeError;
use tonic::Status;

use super::Promoter;
use super::audit::rfc_3339;
use super::signing::{IN_TOTO, PROVENANCE, STATEMENT, sha256};
use crate::runs::action_pins;
use crate::runs::intake::admission::check_source;
use crate::runs::intake::documents::{DocumentError, ParsedSubmission};
use crate::util::blocking::blocking;
use crate::util::rpc::{invalid, refused};

/// The SLSA build type, which defines the meaning of `externalParameters`. It is documented in
/// `ops/docs/releases.md`.
const BUILD_TYPE: &str = "urn:steading:build-type:workflow:v1";

/// Maximum number of files that are listed as individual subjects. For a larger release, the only
/// subject is the checksum list.
const SUBJECTS_MAX: usize = 1_000;

/// Maximum number of SBOM files in one release.
const SBOMS_MAX: usize = 16;

/// Maximum size of a statement. The signed statement must fit into one gRPC message.
const STATEMENT_BYTES_MAX: usize = 2 << 20;

/// File paths with their SHA-256 hashes, sorted bytewise by path.
type Checksums = Vec<(String, String)>;

impl Promoter {
    /// Creates a release for the job that holds `lease`. Returns the project and the release
    /// number.
    pub(crate) async fn make_release(
        &self,
        lease: Lease,
        wanted: v1::MakeReleaseRequest,
    ) -> Result<(ProjectId, u64), Status> {
        let state = self.replica.view();
        let stale = || Status::from(ProposeError::Rejected(Rejection::LeaseStale));
        let job = state.leased_job(lease).ok_or_else(stale)?;
        let run = state.run(job.run).ok_or_else(stale)?;
        let tenancy = run.definition.tenancy_for_releases();
        let project = tenancy
            .ok_or_else(|| {
                refused("untrusted runs and jobs of a forge's own CI cannot create releases")
            })?
            .project;
        let (documents, submission) =
            (self.documents.of(project.into()), run.definition.submission);
        let own = documents.clone();
        let parsed = blocking(move || own.submission(&submission)).await??;
        // These checks apply only on a farm. A local run signs with the user's own key, so its
        // signature does not promise a clean checkout or a complete run.
        let is_farm = !matches!(self.documents.site(), ExecutionSite::LocalMachine(_));
        if is_farm && parsed.submission.dirty {
            return Err(refused(
                "cannot create a release from a source with uncommitted changes: commit them first",
            ));
        }
        if is_farm && !parsed.submission.part.is_whole() {
            return Err(refused(
                "a partial run cannot create a release: submit the workflow without `--job` and \
                 `--matrix`",
            ));
        }
        let tree = |text: &str| {
            (!text.is_empty()).then(|| text.parse::<Digest>()).transpose().map_err(invalid)
        };
        let (files, sboms, front) =
            (tree(&wanted.files)?, tree(&wanted.sboms)?, documents.front().clone());
        let seat = Arc::clone(&self.hashing).acquire_owned().await;
        let (sums, of_sboms) = blocking(move || {
            let _seat = seat;
            Ok::<_, Status>((sums(&front, files)?, sums(&front, sboms)?))
        })
        .await??;
        if of_sboms.len() > SBOMS_MAX {
            return Err(refused(format!(
                "`sbom` matches too many files: {}, the limit is {SBOMS_MAX}",
                of_sboms.len()
            )));
        }
        let (image, digest, subjects) = subjects(&wanted, &sums)?;
        let mut statement = statement(&state, (run, job), &parsed, self.replica.cluster_id());
        (statement["subject"], statement["predicate"]["runDetails"]["byproducts"]) =
            (subjects.into(), descriptors(&of_sboms).into());
        let definition = &mut statement["predicate"]["buildDefinition"];
        definition["externalParameters"]["release"] =
            json!({"name": wanted.name, "digest": digest});
        let mut used = self.resolved_dependencies(run, &parsed).await?;
        if !wanted.from.is_empty() {
            let it = &state
                .find_release(project, Some(run.id), &wanted.from)
                .map_err(|why| refused(format!("`from`: {why}")))?
                .1
                .definition;
            used.push(json!({"name": "from", "uri": format!("urn:steading:release:{}", it.name), "digest": {"sha256": it.digest.trim_start_matches("sha256:")}}));
        }
        definition["resolvedDependencies"] = used.into();
        let bytes = statement.to_string();
        if bytes.len() > STATEMENT_BYTES_MAX {
            return Err(refused(format!(
                "the release's provenance is too large: {} bytes, the limit is \
                 {STATEMENT_BYTES_MAX}; release the files as an archive",
                bytes.len()
            )));
        }
        let stored = blocking(move || documents.put_many([bytes.as_bytes()])).await??;
        let statement =
            *stored.first().ok_or_else(|| Status::internal("the store returned no digest"))?;
        let source = parsed.submission.source_of(Some(&run.definition.request.principal));
        let release = Arc::new(NewRelease {
            name: wanted.name.clone(),
            digest,
            image,
            files,
            sboms,
            statement,
            source,
        });
        self.replica.propose(Promotion::RecordRelease { lease, release }.into()).await?;
        let number = self
            .replica
            .view()
            .find_release(project, Some(run.id), &wanted.name)
            .map_err(refused)?
            .0;
        Ok((project, number))
    }

    /// The release's provenance, signed with the current key for its project and trust level.
    pub(crate) async fn provenance(&self, release: &Release) -> Result<String, Status> {
        let (documents, statement) =
            (self.documents.of(release.tenancy.project.into()), release.definition.statement);
        let read = blocking(move || documents.read("provenance", &statement)).await?;
        let statement = read.map_err(|error| match error {
            DocumentError::Missing { digest, .. } => Status::data_loss(format!(
                "the release's provenance `{digest}` is missing from the store: see \
                 ops/runbooks/cache.md"
            )),
            error => error.into(),
        })?;
        let trusted = release.tenancy.trust == Trust::Trusted;
        self.project_signer(release.tenancy.project, trusted).await?.sign(IN_TOTO, &statement)
    }

    /// Lists the resolved dependencies: the source, and the actions and images that the run has
    /// pinned so far.
    async fn resolved_dependencies(
        &self,
        run: &Run,
        parsed: &ParsedSubmission,
    ) -> Result<Vec<Value>, Status> {
        let it = &parsed.submission;
        let mut source =
            json!({"name": "source", "digest": {"steadingTree": it.source.split('/').next()}});
        if run.definition.tenancy.as_ref().is_some_and(|it| it.vouched) {
            source["digest"]["gitCommit"] = it.sha.as_str().into();
            if is_listed(&self.replica.view(), run, &it.repository) {
                let is_its = it
                    .repository_url
                    .trim_end_matches(".git")
                    .ends_with(&format!("/{}", it.repository));
                let url = if is_its { &it.repository_url } else { &it.repository };
                source["uri"] = format!("git+{url}@{}", it.git_ref).into();
            }
        }
        let pinned = action_pins::of(&self.objects, self.replica.cluster_id(), run.id)
            .await?
            .into_iter()
            .filter_map(|(name, id)| match name.starts_with("docker://") {
                true => Some(json!({"uri": name, "digest": {"sha256": id}})),
                false => {
                    name.contains('@').then(|| json!({"name": name, "digest": {"gitCommit": id}}))
                }
            });
        Ok([source].into_iter().chain(pinned).collect())
    }
}

/// Whether the run's project lists `repository`. Without this check, a client that may submit
/// verified runs (`vouch`) in one project could claim another project's repository.
fn is_listed(state: &State, run: &Run, repository: &str) -> bool {
    let project = state.project(&run.definition.request.project);
    project
        .into_iter()
        .flat_map(|it| &it.repositories)
        .any(|it| it.eq_ignore_ascii_case(repository))
}

/// Builds the parts of the provenance statement that do not depend on the released files.
fn statement(
    state: &State,
    (run, job): (&Run, &Job),
    parsed: &ParsedSubmission,
    cluster: &str,
) -> Value {
    let (it, definition) = (&parsed.submission, &run.definition);
    let mut workflow = json!({"path": it.file, "sha256": sha256(it.pipeline.as_bytes()), "job": job.definition.key});
    let vouched = definition.tenancy.as_ref().is_some_and(|it| it.vouched);
    if vouched {
        workflow["ref"] = it.git_ref.as_str().into();
        if is_listed(state, run, &it.repository) {
            workflow["repository"] = it.repository.as_str().into();
        }
    }
    // Use the pool from the agent's membership record, not the pool that the agent reports itself.
    let agent = job
        .agent
        .and_then(|it| state.agent(it))
        .map(|it| it.definition.name.as_str())
        .unwrap_or_default();
    let pool =
        state.member(Role::Agent, agent).map(|it| it.pool.as_str()).filter(|it| !it.is_empty());
    json!({
        "_type": STATEMENT,
        "subject": [],
        "predicateType": PROVENANCE,
        "predicate": {
            "buildDefinition": {
                "buildType": BUILD_TYPE,
                // Include only the names of variables, because provenance is shared with third
                // parties.
                "externalParameters": {"workflow": workflow, "event": it.event_name, "inputs": parsed.inputs, "env": Vec::from_iter(it.env.keys()), "vars": Vec::from_iter(it.vars.keys())},
                "internalParameters": {"project": definition.request.project.as_str(), "trust": definition.trust().to_string(), "vouched": vouched, "agent": agent, "pool": pool},
            },
            "runDetails": {
                "builder": {"id": format!("urn:steading:farm:{cluster}:{}", definition.trust())},
                "metadata": {"invocationId": format!("{}/{}/{}", run.id, job.id, job.attempts), "startedOn": rfc_3339(job.started)},
            },
        },
    })
}

/// Returns the image repository (empty for files), the release's digest, and the statement's
/// subjects.
fn subjects(
    wanted: &v1::MakeReleaseRequest,
    sums: &Checksums,
) -> Result<(String, String, Vec<Value>), Status> {
    let is_hash =
        |it: &str| it.len() == 64 && it.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    let is_repository = |it: &str| {
        !it.is_empty()
            && it.bytes().all(|it| it.is_ascii_alphanumeric() || b"._-/:[]".contains(&it))
    };
    let (image, named) = match (wanted.image.split_once("@sha256:"), sums.as_slice()) {
        (Some((image, hash)), []) if is_repository(image) && is_hash(hash) => {
            (image, vec![(image.to_owned(), hash.to_owned())])
        }
        (None, [_]) if wanted.image.is_empty() => ("", sums.clone()),
        (None, [_, ..]) if wanted.image.is_empty() => {
            let list: String = sums.iter().map(|(path, sum)| format!("{sum}  {path}\n")).collect();
            let each = sums.iter().filter(|_| sums.len() <= SUBJECTS_MAX).cloned();
            (
                "",
                [(format!("{}.sha256sums", wanted.name), sha256(list.as_bytes()))]
                    .into_iter()
                    .chain(each)
                    .collect(),
            )
        }
        _ => {
            return Err(refused(
                "a release must be either a set of files or one image referenced by digest \
                 (`REPOSITORY@sha256:…`), not by tag",
            ));
        }
    };
    Ok((image.to_owned(), format!("sha256:{}", named[0].1), descriptors(&named)))
}

fn descriptors(sums: &Checksums) -> Vec<Value> {
    sums.iter().map(|(name, sum)| json!({"name": name, "digest": {"sha256": sum}})).collect()
}

/// Computes the SHA-256 of every file in the tree. Each file is also verified against its CAS
/// digest, so disk corruption cannot enter the provenance. Blocks.
fn sums(front: &TieredStore, root: Option<Digest>) -> Result<Checksums, Status> {
    let Some(root) = root else { return Ok(Vec::new()) };
    let (_held, mut entries) = (check_source(front, &root)?, Vec::new());
    let walked = tree::walk(front.store(), &root, &mut |path, entry| match entry {
        Entry::File(file) => entries.push((path.to_owned(), Some(file.digest))),
        Entry::Symlink { .. } => entries.push((path.to_owned(), None)),
        Entry::Directory(_) => (),
    });
    walked.map_err(invalid)?;
    entries.sort();
    let mut buffer = vec![0; 1 << 20];
    let sum = |(path, digest): (String, Option<Digest>)| {
        let digest = digest.filter(|_| !path.contains(['\\', '\n', '\r']));
        let digest = digest.ok_or_else(|| {
            refused(format!(
                "`{path}` is a symlink or has a name that `sha256sum` cannot list: release the \
                 files as an archive"
            ))
        })?;
        let lost = |why: String| Status::data_loss(format!("cannot hash `{path}`: {why}"));
        let mut file = front.open_blocking(DigestFunction::Blake3, &digest)?;
        let (mut theirs, mut ours) = (Context::new(&SHA256), blake3::Hasher::new());
        while let Some(len @ 1..) = file
            .as_mut()
            .map(|it| it.read(&mut buffer))
            .transpose()
            .map_err(|it| lost(it.to_string()))?
        {
            theirs.update(&buffer[..len]);
            ours.update(&buffer[..len]);
        }
        match *ours.finalize().as_bytes() == digest.hash {
            true => Ok((path, hex::encode(theirs.finish()))),
            false => Err(lost("the stored content does not match its digest".to_owned())),
        }
    };
    entries.into_iter().map(sum).collect()
}
