//! Checks that the shards of `steading/split` add up to the whole test suite.
//!
//! One matrix variable, the *shard axis*, numbers the shards. Jobs that differ only in that
//! variable form a group, and each group must run the whole suite. It does if the group has `total`
//! jobs, all with the same list of tests and each with a different `index`.
//!
//! `index` can come from any expression, so the shard axis is unknown and every variable is a
//! candidate. Each job records its index and test list with the coordinator, compares them with
//! other jobs' records, and rules out the axes for which they conflict. A job fails if no axis is
//! left. Jobs write before they read, so at least one job sees that all axes are ruled out, in
//! whatever order the jobs run.

use steading_workflow::job::{JobSpec, MatrixAxis, MatrixPosition};
use tonic::Status;

use crate::actions::fetch::RunPins;

/// The part of a suite that one job is about to run.
pub(super) struct Shard<'a> {
    /// Identifies the step among all steps of the workflow. It is the same in all matrix jobs.
    pub(super) step: &'a str,
    pub(super) index: usize,
    pub(super) total: usize,
    /// The hash of the list of all tests.
    pub(super) list: blake3::Hash,
}

/// The reason why a variable cannot be the shard axis.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum Conflict {
    #[error("are not as many as `total`")]
    Total,
    #[error("do not all have a different `index`")]
    Index,
    #[error("have different lists of tests")]
    List,
}

/// Returns the job's positions in the matrices of its calling workflows and in its own matrix.
pub(super) fn matrices(spec: &JobSpec) -> Vec<MatrixPosition> {
    let (index, jobs) = (strategy(spec, "job-index", 0), strategy(spec, "job-total", 1));
    if spec.matrices.is_empty() && jobs > 1 {
        // A job specification that release 0.2.0 planned does not describe its matrices.
        let axes = vec![MatrixAxis { name: "*".to_owned(), first: 0, jobs }];
        return vec![MatrixPosition { index, axes }];
    }
    spec.matrices.clone()
}

/// Reads a numeric member of the `strategy` context.
pub(super) fn strategy(spec: &JobSpec, name: &str, default: usize) -> usize {
    spec.contexts["strategy"][name].as_f64().map_or(default, |it| it as usize)
}

/// Records this shard. Returns an explanation if the shards together would leave tests out.
///
/// # Errors
///
/// Fails if the coordinators are unreachable.
pub(super) async fn find_gap(
    pins: &RunPins,
    matrices: &[MatrixPosition],
    shard: &Shard<'_>,
) -> Result<Option<String>, Status> {
    if shard.total == 1 {
        return Ok(None);
    }
    let indexes = Vec::from_iter(matrices.iter().map(|it| it.index));
    let job = blake3::hash(format!("{indexes:?}").as_bytes());
    let mut candidates = Vec::new();
    for (level, matrix) in matrices.iter().enumerate() {
        for axis in &matrix.axes {
            let mut group = indexes.clone();
            group[level] = axis.first;
            let key = blake3::hash(format!("{} {level} {}", shard.step, axis.name).as_bytes());
            let key = format!("steading/split axis {key}");
            let (list, index) =
                (format!("{key} {group:?} list"), format!("{key} {group:?} {}", shard.index));
            let conflict = if axis.jobs != shard.total {
                Some(Conflict::Total)
            } else if pins.first(&list, Some(shard.list)).await? != Some(shard.list) {
                Some(Conflict::List)
            } else if pins.first(&index, Some(job)).await? != Some(job) {
                Some(Conflict::Index)
            } else {
                None
            };
            if let Some(conflict) = conflict {
                pins.first(&key, Some(conflict.pinned())).await?;
            }
            candidates.push((key, &axis.name));
        }
    }
    let mut reasons = Vec::new();
    for (key, name) in candidates {
        let Some(pinned) = pins.first(&key, None).await? else { return Ok(None) };
        let all = [Conflict::Total, Conflict::Index, Conflict::List];
        let conflict = all.into_iter().find(|it| it.pinned() == pinned);
        reasons.extend(conflict.map(|it| format!("jobs that differ only in `matrix.{name}` {it}")));
    }
    Ok(Some(match reasons.is_empty() {
        true => "the job has no matrix that could run the other shards".to_owned(),
        false => reasons.join("; "),
    }))
}

impl Conflict {
    fn pinned(self) -> blake3::Hash {
        [self as u8; 32].into()
    }
}
