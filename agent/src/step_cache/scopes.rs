//! The parts of the cache that a job reads and writes. The coordinators enforce the same rules.

use steading_model::Space;
use steading_proto::v1;
use steading_workflow::CacheMode;

/// A job's cache scopes, as REAPI instance names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scopes {
    /// The scope of the job's run.
    pub own: String,
    /// The project's trusted scope, unless that is `own`.
    pub trusted: Option<String>,
    /// Whether the project lets this run write hermetic results to the trusted scope.
    pub shares_hermetic: bool,
    /// The job's `cache-mode`, if it has one.
    pub mode: Option<CacheMode>,
}

impl Scopes {
    /// Returns scopes that read and write only `own`.
    pub fn only(own: &str) -> Self {
        Self { own: own.to_owned(), ..Self::default() }
    }

    pub(crate) fn of(offer: &v1::Offer) -> Self {
        let space = Space::from_number(offer.project_number);
        let trusted = space.project().map(|_| space.to_string()).filter(|it| *it != offer.project);
        let shares_hermetic = offer.shares_hermetic;
        Self { own: offer.project.clone(), trusted, shares_hermetic, mode: None }
    }

    /// Returns the job's own scope, and then the trusted one.
    pub(super) fn all(&self) -> impl Iterator<Item = &String> {
        [&self.own].into_iter().chain(&self.trusted)
    }

    /// Returns the scope in which a step is claimed and stored.
    pub(super) fn written(&self, is_hermetic: bool) -> &str {
        self.trusted.as_ref().filter(|_| self.shares_hermetic && is_hermetic).unwrap_or(&self.own)
    }

    pub(super) fn reads(&self) -> bool {
        self.mode.is_none_or(CacheMode::reads)
    }

    pub(super) fn writes(&self) -> bool {
        self.mode.is_none_or(CacheMode::writes)
    }
}
