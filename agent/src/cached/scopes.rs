//! Whose results a step believes, and who believes its own. The coordinators check all of it again.

use steading_model::Space;
use steading_proto::v1;
use steading_workflow::CacheMode;
use steading_workflow::job::CacheSpec;

/// The scopes of a job, as REAPI instance names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scopes {
    /// Its run's.
    pub own: String,
    /// The project's trusted one, where that is another.
    pub trusted: Option<String>,
    /// What depends on nothing but its key is written there.
    pub shares_hermetic: bool,
    /// The job's `cache-mode`, if it says one.
    pub mode: Option<CacheMode>,
}

impl Scopes {
    /// One that is read and written.
    pub fn only(own: &str) -> Self {
        Self { own: own.to_owned(), ..Self::default() }
    }

    pub(crate) fn of(offer: &v1::Offer) -> Self {
        let space = Space::from_number(offer.project_number);
        let trusted = space.project().map(|_| space.to_string()).filter(|it| *it != offer.project);
        Self {
            own: offer.project.clone(),
            trusted,
            shares_hermetic: offer.shares_hermetic,
            mode: None,
        }
    }

    /// Where a step is claimed, and its result is written. `is_isolated`: in the enforced sandbox.
    pub(super) fn written(&self, spec: &CacheSpec, is_isolated: bool) -> &str {
        let is_hermetic =
            is_isolated && spec.network_max_age_s.is_none() && spec.secrets.is_empty();
        self.trusted.as_ref().filter(|_| self.shares_hermetic && is_hermetic).unwrap_or(&self.own)
    }

    /// Where a step that writes to `written` looks, in this order, if anywhere.
    pub(super) fn read(&self, written: &str) -> Option<Vec<String>> {
        let trusted = self.trusted.clone().filter(|trusted| trusted != written);
        let all = || [written.to_owned()].into_iter().chain(trusted).collect();
        self.reads().then(all)
    }

    pub(super) fn reads(&self) -> bool {
        self.mode.is_none_or(CacheMode::reads)
    }

    pub(super) fn writes(&self) -> bool {
        self.mode.is_none_or(CacheMode::writes)
    }
}
