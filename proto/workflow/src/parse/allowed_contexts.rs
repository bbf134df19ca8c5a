//! The contexts and functions that expressions may use under each workflow key, in the language
//! version that this release implements (`DIALECT`).

use crate::expression::function::{Functions, StatusFunctions};

/// The contexts and functions available to the expressions under one key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowed {
    pub(super) contexts: &'static [&'static str],
    pub(super) functions: Functions,
}

const PLAIN: Functions = Functions { hash_files: false, status: StatusFunctions::None };
const FILES: Functions = Functions { hash_files: true, status: StatusFunctions::None };

const fn plain(contexts: &'static [&'static str]) -> Allowed {
    Allowed { contexts, functions: PLAIN }
}

/// For a workflow's `run-name` and `concurrency`.
pub(super) const WORKFLOW: Allowed = plain(&["github", "inputs", "vars"]);
/// For a workflow's `env`.
pub(super) const WORKFLOW_ENV: Allowed = plain(&["github", "inputs", "vars", "secrets"]);
/// For a job's `if`, which is evaluated before the matrix is expanded.
pub(super) const JOB_IF: Allowed = Allowed {
    contexts: &["github", "inputs", "vars", "needs"],
    functions: Functions { hash_files: false, status: StatusFunctions::Job },
};
/// For a job's `strategy`.
pub(super) const STRATEGY: Allowed = plain(&["github", "inputs", "vars", "needs"]);
/// For a job's `runs-on`, `name`, `timeout-minutes`, `continue-on-error` and `concurrency`.
pub(super) const JOB: Allowed = plain(&["github", "inputs", "vars", "needs", "strategy", "matrix"]);
/// For a job's `env`.
pub(super) const JOB_ENV: Allowed =
    plain(&["github", "inputs", "vars", "needs", "strategy", "matrix", "secrets"]);
/// For a container's `credentials`.
pub(super) const CREDENTIALS: Allowed =
    plain(&["github", "inputs", "vars", "needs", "strategy", "matrix", "secrets", "env"]);
/// For a container's `env`.
pub(super) const CONTAINER_ENV: Allowed = plain(STEP_CONTEXTS);
/// For a job's `defaults.run`.
pub(super) const JOB_DEFAULTS: Allowed =
    plain(&["github", "inputs", "vars", "strategy", "matrix", "needs", "env"]);
/// For an environment's `url`.
pub(super) const URL: Allowed = plain(&[
    "github", "inputs", "vars", "needs", "strategy", "matrix", "steps", "job", "runner", "env",
]);
/// For a job's `outputs`.
pub(super) const OUTPUTS: Allowed = plain(STEP_CONTEXTS);
/// For every key of a step except `if`.
pub(super) const STEP: Allowed = Allowed { contexts: STEP_CONTEXTS, functions: FILES };
/// For a step's `if`, which cannot read secrets.
pub(super) const STEP_IF: Allowed = Allowed {
    contexts: &[
        "github", "inputs", "vars", "needs", "strategy", "matrix", "steps", "job", "runner", "env",
    ],
    functions: Functions { hash_files: true, status: StatusFunctions::Step },
};
/// For the `default` of a `workflow_call` input.
pub(super) const INPUT_DEFAULT: Allowed = plain(&["github", "inputs", "vars"]);
/// For the `value` of a `workflow_call` output.
pub(super) const CALL_OUTPUT: Allowed = plain(&["github", "inputs", "vars", "jobs"]);

const STEP_CONTEXTS: &[&str] = &[
    "github", "inputs", "vars", "needs", "strategy", "matrix", "secrets", "steps", "job", "runner",
    "env",
];

/// For every key of a composite action's step except `if`. Composite actions cannot read `secrets`,
/// `vars` or `needs`.
pub(super) const COMPOSITE: Allowed = Allowed { contexts: COMPOSITE_CONTEXTS, functions: FILES };
/// For the `if` of a composite action's step.
pub(super) const COMPOSITE_IF: Allowed = Allowed {
    contexts: COMPOSITE_CONTEXTS,
    functions: Functions { hash_files: true, status: StatusFunctions::Step },
};
/// For the `value` of a composite action's output.
pub(super) const COMPOSITE_OUTPUT: Allowed = plain(COMPOSITE_CONTEXTS);
/// For the `default` of an action's input.
pub(super) const ACTION_DEFAULT: Allowed =
    Allowed { contexts: &["github", "strategy", "matrix", "job", "runner"], functions: FILES };
/// For a Docker action's `args` and `env`.
pub(super) const IMAGE: Allowed = plain(&["inputs"]);
/// For an action's `pre-if` and `post-if`.
pub(super) const ACTION_IF: Allowed = Allowed {
    contexts: &["github", "inputs", "strategy", "matrix", "steps", "job", "runner", "env", "vars"],
    ..COMPOSITE_IF
};

const COMPOSITE_CONTEXTS: &[&str] =
    &["github", "inputs", "strategy", "matrix", "steps", "job", "runner", "env"];
