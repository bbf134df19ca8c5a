//! Finds the largest set of isolation features that works on a host.

/// The parts of a job's isolation beyond its own mounts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Features {
    pub(crate) processes: bool,
    pub(crate) network: bool,
    /// A disposable root for a job with its own user, and disposable toolchains otherwise.
    pub(crate) root: bool,
}

/// Which isolation is in force, with the reason for each part that is not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IsolationReport {
    pub processes: Result<(), String>,
    pub root: Result<(), String>,
    /// The name of the network backend.
    pub network: Result<&'static str, String>,
}

#[derive(Debug)]
pub(super) struct Support {
    /// `None` if jobs cannot even have their own mounts.
    pub(super) features: Option<Features>,
    pub(super) report: IsolationReport,
}

/// Why a trial failed.
#[derive(Debug)]
pub(super) enum Failure {
    Namespaces(String),
    /// The namespaces work, but their network cannot be connected.
    Network(String),
}

/// Tries all wanted features together, which usually works. Otherwise it starts from none, and adds
/// one feature at a time.
#[derive(Debug)]
pub(super) struct Search {
    /// The features that have not failed.
    candidates: Features,
    /// The features of the last successful trial.
    working: Option<Features>,
    trial: Option<Features>,
    is_adding: bool,
    report: IsolationReport,
}

impl Features {
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            processes: self.processes && other.processes,
            network: self.network && other.network,
            root: self.root && other.root,
        }
    }
}

impl IsolationReport {
    pub(super) fn none(why: &str) -> Self {
        Self { processes: Err(why.into()), root: Err(why.into()), network: Err(why.into()) }
    }
}

impl Search {
    pub(super) fn new(wanted: Features) -> Self {
        let report = IsolationReport::none("disabled by the agent's options");
        Self { candidates: wanted, working: None, trial: Some(wanted), is_adding: false, report }
    }

    pub(super) fn next_trial(&self) -> Option<Features> {
        self.trial
    }

    pub(super) fn record(&mut self, outcome: Result<(), Failure>) {
        let Some(trial) = self.trial.take() else { return };
        match (outcome, self.working) {
            (Ok(()), _) => self.working = Some(trial),
            (Err(Failure::Network(why)), _) => {
                (self.candidates.network, self.report.network) = (false, Err(why));
            }
            (Err(Failure::Namespaces(why)), _) if trial == Features::default() => {
                return self.report = IsolationReport::none(&why);
            }
            (Err(Failure::Namespaces(_)), None) => self.is_adding = true,
            (Err(Failure::Namespaces(why)), Some(working)) => self.reject(trial, working, why),
        }
        let next = match self.working {
            Some(working) => self.with_one_more(working),
            None if self.is_adding => Features::default(),
            None => self.candidates,
        };
        self.trial = Some(next).filter(|next| Some(*next) != self.working);
    }

    pub(super) fn finish(self, backend: Option<&'static str>) -> Support {
        let (working, failures) = (self.working.unwrap_or_default(), self.report);
        let report = IsolationReport {
            processes: if working.processes { Ok(()) } else { failures.processes },
            root: if working.root { Ok(()) } else { failures.root },
            network: backend.filter(|_| working.network).map_or(failures.network, Ok),
        };
        Support { features: self.working, report }
    }

    /// Rejects the feature that `trial` added to `working`.
    fn reject(&mut self, trial: Features, working: Features, why: String) {
        if trial.network != working.network {
            (self.candidates.network, self.report.network) = (false, Err(why));
            return;
        }
        if trial.processes != working.processes {
            (self.candidates.processes, self.report.processes) = (false, Err(why.clone()));
        }
        // Root in a job must not see the host's processes, so the root depends on them.
        (self.candidates.root, self.report.root) = (false, Err(why));
    }

    fn with_one_more(&self, working: Features) -> Features {
        let Features { processes, network, root } = self.candidates;
        let steps = [
            Features { processes, ..working },
            Features { network, ..working },
            Features { root, ..working },
        ];
        steps.into_iter().find(|step| *step != working).unwrap_or(working)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: Features = Features { processes: true, network: true, root: true };

    /// Runs a search on a host that responds to trials with `host`. Returns the number of trials.
    fn search(host: impl Fn(Features) -> Result<(), Failure>) -> (Support, usize) {
        let (mut search, mut trials) = (Search::new(ALL), 0);
        while let Some(features) = search.next_trial() {
            search.record(host(features));
            trials += 1;
        }
        (search.finish(Some("veth")), trials)
    }

    fn refuse_if(is_refused: bool, why: &str) -> Result<(), Failure> {
        if is_refused { Err(Failure::Namespaces(why.to_owned())) } else { Ok(()) }
    }

    #[test]
    fn capable_host_needs_one_trial() {
        let (support, trials) = search(|_| Ok(()));
        assert_eq!((support.features, support.report.network, trials), (Some(ALL), Ok("veth"), 1));
    }

    #[test]
    fn missing_backend_costs_only_the_network() {
        let (support, trials) =
            search(|it| if it.network { Err(Failure::Network("no pasta".into())) } else { Ok(()) });
        assert_eq!((support.features, trials), (Some(Features { network: false, ..ALL }), 2));
        assert_eq!(support.report.network, Err("no pasta".into()));
    }

    #[test]
    fn each_failure_is_attributed_to_its_feature() {
        let (support, _) =
            search(|it| refuse_if(it.root, "idmap").and(refuse_if(it.network, "net")));
        assert_eq!(support.features, Some(Features { processes: true, ..Features::default() }));
        let report = IsolationReport {
            processes: Ok(()),
            root: Err("idmap".into()),
            network: Err("net".into()),
        };
        assert_eq!(support.report, report);
    }

    #[test]
    fn root_is_never_used_without_separate_processes() {
        let (support, _) = search(|it| refuse_if(it.processes, "proc"));
        assert_eq!(support.features, Some(Features { network: true, ..Features::default() }));
        assert_eq!(support.report.root, Err("proc".into()));
    }

    #[test]
    fn host_without_namespaces_gets_none() {
        let (support, _) = search(|_| refuse_if(true, "denied"));
        assert_eq!((support.features, support.report), (None, IsolationReport::none("denied")));
    }
}
