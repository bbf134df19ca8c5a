//! Helpers that build step specifications for tests.

use steading_workflow::job::{EnvLayer, StepKind, StepSpec, Text};

pub(crate) fn run_step(script: &str) -> StepSpec {
    StepSpec::new(StepKind::Run { script: text(script), shell: None, working_directory: None })
}

pub(crate) fn uses(action: &str, with: &[(&str, &str)]) -> StepSpec {
    StepSpec::new(StepKind::Uses { action: action.to_owned(), with: layer(with) })
}

pub(crate) fn text(value: &str) -> Text {
    Text { value: value.to_owned(), line: 1, column: 1 }
}

pub(crate) fn layer(pairs: &[(&str, &str)]) -> EnvLayer {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), text(value))).collect()
}
