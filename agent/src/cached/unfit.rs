//! Reasons for which a step is not cached that are known again when it comes the next time.

/// How reasons begin that lie in what a script does, whatever its inputs are.
const OF_THE_SCRIPT: [&str; 5] = [ASKS_GIT, MAKES_MUCH, WANTS, WRITES_BESIDE, SERVES];

/// Why a step is not cached that asks for a version, or for the files of the repository.
pub(super) const ASKS_GIT: &str = "the step uses Git, but the repository is hidden from cached \
                                   steps; remove `cache`, or declare `inputs` and `outputs` if the \
                                   result does not depend on Git";

/// Begins why a step is not cached whose result would empty the store of all else.
pub(super) const MAKES_MUCH: &str = "the step's outputs are too large to cache";

/// Begins why a step is not cached that asked for what it does not get.
pub(super) const WANTS: &str =
    "the step needs a path that is too large to copy into the sandbox or contains a secret";

/// Likewise for a program.
pub(super) const MISSES: &str = "the step looks for the program";

/// Begins why a step is not cached that leaves something around its workspace.
pub(super) const WRITES_BESIDE: &str = "the step writes outside the workspace";

/// Begins why a step is not cached that leaves a server running.
pub(super) const SERVES: &str = "the step leaves a server running";

/// The part of a step that must be unchanged for a recorded reason to apply again.
///
/// This is stored beside the reason, so that a later release can reword the reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) enum AppliesTo {
    /// Records of release 0.2.0 get this widest value, because running uncached is always safe.
    #[default]
    KeyOrScript,
    Key,
    /// For a missing program, which the cache key does not cover.
    Script,
}

impl AppliesTo {
    /// Classifies a reason that this binary produced.
    pub(super) fn of(reason: &str) -> Self {
        if reason.starts_with(MISSES) {
            Self::Script
        } else if OF_THE_SCRIPT.iter().any(|start| reason.starts_with(start)) {
            Self::KeyOrScript
        } else {
            Self::Key
        }
    }
}
