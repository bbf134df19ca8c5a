//! The parsed and validated form of an `action.yml`.

use crate::job::{EnvLayer, StepSpec, Text};

/// The metadata of an action.
#[derive(Clone, Debug, PartialEq)]
pub struct Action {
    /// Empty if the action declares no name.
    pub name: String,
    /// The inputs in file order. Their names are unique, ignoring case.
    pub inputs: Vec<ActionInput>,
    /// The outputs that have a `value`. Only composite actions use this.
    pub outputs: Vec<(String, Text)>,
    pub runs: Runs,
}

/// An input that an action declares. `required` is not stored, because no runner enforces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActionInput {
    pub name: String,
    /// The default value, which may contain expressions. `None` is equivalent to an empty string.
    pub default: Option<Text>,
    /// The `deprecationMessage`, shown when a step sets this input.
    pub deprecation: Option<String>,
}

/// How an action runs.
#[derive(Clone, Debug, PartialEq)]
pub enum Runs {
    /// A JavaScript action. The script paths are relative to the action's directory.
    Node(Stages),
    Composite {
        steps: Vec<StepSpec>,
    },
    /// A Docker action. The stages are entrypoints in the image.
    Docker(ActionImage, Stages),
}

impl Runs {
    /// The action's stages, or `None` for a composite action.
    pub fn stages(&self) -> Option<&Stages> {
        match self {
            Self::Node(stages) | Self::Docker(_, stages) => Some(stages),
            Self::Composite { .. } => None,
        }
    }
}

/// An action's entry points. `pre` runs before the job's first step, `main` runs as the step
/// itself, and `post` runs after the last step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stages {
    /// For a Docker action, empty means the image's default entrypoint.
    pub main: String,
    pub pre: Option<String>,
    /// The condition for `pre`. `None` means always. See [`crate::expression::stage_condition`].
    pub pre_if: Option<Text>,
    pub post: Option<String>,
    /// The condition for `post`. `None` means always.
    pub post_if: Option<Text>,
    /// The Node.js major version that the action requests. 0 for a Docker action.
    pub node: u32,
}

/// The container settings of a Docker action.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ActionImage {
    /// Either `docker://IMAGE`, or the path of a Dockerfile relative to the action's directory.
    pub image: String,
    /// The container's arguments. If `None`, the step supplies the arguments.
    pub args: Option<Vec<Text>>,
    /// Environment variables that apply unless the step sets them.
    pub env: EnvLayer,
}

impl Action {
    /// Creates the metadata for a step that uses a container image directly.
    pub fn from_image(image: String) -> Self {
        let image = ActionImage { image, ..ActionImage::default() };
        let runs = Runs::Docker(image, Stages::default());
        Self { name: String::new(), inputs: Vec::new(), outputs: Vec::new(), runs }
    }
}
