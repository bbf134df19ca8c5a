//! Reads files for a run: the source lines that its annotations refer to, and the contents of its
//! artifacts.

use std::os::unix::fs::FileExt as _;

use steading_cas::{TieredStore, tree};
use steading_core::{Run, State};
use steading_model::limits::truncate_utf8;
use steading_model::{Digest, DigestFunction};
use steading_proto::v1::artifact_part::Entry;
use steading_proto::{blob_digest, reapi, v1};
use steading_workflow::job::JobResult;
use tonic::Status;

use super::Insights;
use crate::runs::intake::documents::unless_gone;

const FUNCTION: DigestFunction = DigestFunction::Blake3;

/// Maximum number of annotations per response. They come from at most `RESULTS_MAX` results, failed
/// jobs first.
const ANNOTATIONS_MAX: usize = 50;
const RESULTS_MAX: usize = 50;
/// Number of source lines shown on each side of an annotation. The next constants limit the bytes
/// per line and the size of the source file.
const CONTEXT_LINES: u32 = 2;
const LINE_BYTES_MAX: usize = 300;
const SOURCE_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of entries in an artifact's directory listing.
const ENTRIES_MAX: usize = 1_000;
const PART_BYTES_MAX: u64 = 1 << 20;

enum TreeEntry {
    Directory(reapi::Directory),
    File(Digest),
}

impl Insights {
    /// Lists a run's annotations. In `of`, a job ID of 0 selects all jobs, and an attempt of 0
    /// selects the latest attempt.
    pub(crate) fn annotations(
        &self,
        state: &State,
        run: &Run,
        of: v1::GetAttemptRequest,
    ) -> Result<v1::Annotations, Status> {
        let mut ended =
            self.ended_attempts(state, run, |job| [0, job.id.counter()].contains(&of.job_id))?;
        ended.retain(|it| {
            it.summary.annotations > 0
                && if of.attempt == 0 { it.is_last() } else { it.attempt == of.attempt }
        });
        ended.sort_by_key(|it| {
            it.job.outcome().is_none_or(|it| it.conclusion != steading_model::Conclusion::Failure)
        });
        let (documents, mut all) = (self.documents.of(run.definition.space()), Vec::new());
        let rank = |it: &v1::Annotation| {
            ["error", "warning"].iter().position(|level| *level == it.level).unwrap_or(2)
        };
        for it in ended.iter().take(RESULTS_MAX) {
            let bytes = unless_gone(documents.read("job result", &it.digest))?.unwrap_or_default();
            all.extend(
                serde_json::from_slice::<JobResult>(&bytes)
                    .unwrap_or_default()
                    .annotations
                    .into_iter()
                    .map(|one| v1::Annotation {
                        of: Some(it.name()),
                        stream: one.step,
                        level: one.level,
                        title: one.title.unwrap_or_default(),
                        message: one.message,
                        file: one.file.unwrap_or_default(),
                        line: one.line.unwrap_or(0),
                        ..Default::default()
                    }),
            );
            all.sort_by_key(rank);
            // Remove duplicates, because the jobs of a matrix often report the same annotation.
            let mut seen = std::collections::HashSet::new();
            all.retain(|it| seen.insert((it.file.clone(), it.line, it.message.clone())));
            all.truncate(ANNOTATIONS_MAX);
        }
        let source = unless_gone(documents.submission_blobs(&run.definition.submission))?;
        for it in all.iter_mut().filter(|it| it.line > 0) {
            let found = source
                .map(|named| find(documents.front(), named.source, &it.file))
                .transpose()?
                .flatten();
            let Some(TreeEntry::File(file @ Digest { size: ..=SOURCE_BYTES_MAX, .. })) = found
            else {
                continue;
            };
            let bytes = documents.front().get_blocking(FUNCTION, &file)?.unwrap_or_default();
            it.source_from = it.line.saturating_sub(CONTEXT_LINES).max(1);
            let text = String::from_utf8_lossy(&bytes);
            let lines = text
                .lines()
                .take(it.line.saturating_add(CONTEXT_LINES) as usize)
                .skip(it.source_from as usize - 1);
            it.source = lines.map(|line| truncate_utf8(line, LINE_BYTES_MAX).to_owned()).collect();
        }
        Ok(v1::Annotations {
            annotations: all,
            total: ended.iter().map(|it| it.summary.annotations).sum(),
        })
    }

    pub(crate) fn artifact(
        &self,
        state: &State,
        run: &Run,
        wanted: &v1::ReadArtifactRequest,
    ) -> Result<v1::ArtifactPart, Status> {
        let gone = || {
            Status::not_found(format!(
                "artifact or file not found in `{}`; it may have been deleted by retention",
                run.id
            ))
        };
        let root =
            state.artifacts_of(run.id).find(|it| it.0 == wanted.name).ok_or_else(gone)?.1.root;
        let documents = self.documents.of(run.definition.space());
        match find(documents.front(), root, &wanted.path)?.ok_or_else(gone)? {
            TreeEntry::Directory(folder) => {
                let size = |digest: Option<reapi::Digest>| {
                    Some(digest.map_or(0, |it| it.size_bytes.cast_unsigned()))
                };
                let folders =
                    folder.directories.into_iter().map(|it| Entry { name: it.name, bytes: None });
                let files = folder
                    .files
                    .into_iter()
                    .map(|it| Entry { name: it.name, bytes: size(it.digest) });
                Ok(v1::ArtifactPart {
                    entries: folders.chain(files).take(ENTRIES_MAX).collect(),
                    ..Default::default()
                })
            }
            TreeEntry::File(digest) => {
                let mut data =
                    vec![0; PART_BYTES_MAX.min(digest.size.saturating_sub(wanted.offset)) as usize];
                if !data.is_empty() {
                    let file =
                        documents.front().open_blocking(FUNCTION, &digest)?.ok_or_else(gone)?;
                    file.read_exact_at(&mut data, wanted.offset)?;
                }
                Ok(v1::ArtifactPart {
                    entries: Vec::new(),
                    digest: digest.to_string(),
                    data: data.into(),
                })
            }
        }
    }
}

/// Looks up `path` in the tree `root`. Symbolic links are not followed.
fn find(front: &TieredStore, root: Digest, path: &str) -> Result<Option<TreeEntry>, Status> {
    let folder = |digest: Digest| {
        let bytes = if digest.size <= SOURCE_BYTES_MAX * 8 {
            front.get_blocking(FUNCTION, &digest)?
        } else {
            None
        };
        Ok::<_, Status>(
            bytes
                .and_then(|bytes| tree::decode_directory(&digest, &bytes).ok())
                .map(TreeEntry::Directory),
        )
    };
    let read = |digest: &Option<reapi::Digest>| blob_digest("digest", digest.as_ref()?).ok();
    let mut at = folder(root)?;
    for name in path.split('/').filter(|it| !matches!(*it, "" | ".")) {
        let Some(TreeEntry::Directory(it)) = at else { return Ok(None) };
        at = match it.directories.iter().find(|it| it.name == name).and_then(|it| read(&it.digest))
        {
            Some(digest) => folder(digest)?,
            None => it
                .files
                .iter()
                .find(|it| it.name == name)
                .and_then(|it| read(&it.digest))
                .map(TreeEntry::File),
        };
    }
    Ok(at)
}
