//! `action.yml` as it was parsed and validated.

use crate::job::{EnvLayer, StepSpec, Text};

/// What an action says of itself.
#[derive(Clone, Debug, PartialEq)]
pub struct Action {
    /// Empty where it says none.
    pub name: String,
    /// In the order of the file. Their names differ in more than case.
    pub inputs: Vec<ActionInput>,
    /// Those that have a `value`, which counts for composite actions alone.
    pub outputs: Vec<(String, Text)>,
    pub runs: Runs,
}

/// An input that an action declares. Its `required` is for people: no runner enforces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActionInput {
    pub name: String,
    /// May hold expressions. `None` and an empty text come to the same.
    pub default: Option<Text>,
    /// What to say to those who use it all the same.
    pub deprecation: Option<String>,
}

/// How an action runs.
#[derive(Clone, Debug, PartialEq)]
pub enum Runs {
    /// Scripts, relative to the action's folder.
    Node(Stages),
    Composite {
        steps: Vec<StepSpec>,
    },
    /// Programs of an image.
    Docker(ActionImage, Stages),
}

impl Runs {
    /// What it does itself; none: its steps do all.
    pub fn stages(&self) -> Option<&Stages> {
        match self {
            Self::Node(stages) | Self::Docker(_, stages) => Some(stages),
            Self::Composite { .. } => None,
        }
    }
}

/// What an action starts before the job's first step, in its turn, and after the last step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stages {
    /// Of an image: empty where that says what it starts.
    pub main: String,
    pub pre: Option<String>,
    /// `None`: always. See [`crate::expression::stage_condition`].
    pub pre_if: Option<Text>,
    pub post: Option<String>,
    /// Likewise.
    pub post_if: Option<Text>,
    /// The release of node that it asks for; 0 of an image.
    pub node: u32,
}

/// The image of an action.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ActionImage {
    /// `docker://IMAGE`, or the file that it is built by, relative to the action's folder.
    pub image: String,
    /// `None`: what the step says.
    pub args: Option<Vec<Text>>,
    /// What the step does not set.
    pub env: EnvLayer,
}

impl Action {
    /// One that is nothing but an image.
    pub fn of_image(image: String) -> Self {
        let image = ActionImage { image, ..ActionImage::default() };
        let runs = Runs::Docker(image, Stages::default());
        Self { name: String::new(), inputs: Vec::new(), outputs: Vec::new(), runs }
    }
}
