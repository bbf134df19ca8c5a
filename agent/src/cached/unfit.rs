//! Reasons for which a step is not cached that are known again when it comes the next time.

/// How reasons begin that lie in what a script does, whatever its inputs are.
pub(super) const OF_THE_SCRIPT: [&str; 6] =
    [ASKS_GIT, MAKES_MUCH, MISSES, WANTS, WRITES_BESIDE, SERVES];

/// Why a step is not cached that asks for a version, or for the files of the repository.
pub(super) const ASKS_GIT: &str = "it asks git, whose repository no cached step sees: leave \
                                   `cache` off, or say `inputs` and `outputs` if it does not matter";

/// Begins why a step is not cached whose result would empty the store of all else.
pub(super) const MAKES_MUCH: &str = "it makes more than a cache is for";

/// Begins why a step is not cached that asked for what it does not get.
pub(super) const WANTS: &str = "it wants what is too large or holds a secret";

/// Likewise for a program.
pub(super) const MISSES: &str = "it looks for the program";

/// Begins why a step is not cached that leaves something around its workspace.
pub(super) const WRITES_BESIDE: &str = "it writes outside of the workspace, which no result holds";

/// Begins why a step is not cached that leaves a server running.
pub(super) const SERVES: &str = "it leaves a server running, which later steps may ask";
