//! Reports how this machine isolates jobs, and how to enable what is missing.
//!
//! The checks use each feature once, as the current user. They therefore describe `stead run` and
//! an agent that this user starts.

use std::path::Path;

use steading_agent::exec::limits::Cgroups;

use super::{Finding, State, TUN, is_on_path, is_tun_open_to_all};
use crate::host;
use crate::ui::exit::Failure;

/// Sysctls that can block unprivileged user namespaces, as (name, blocking value, permitting
/// value).
const NAMESPACE_SYSCTLS: [(&str, &str, &str); 3] = [
    ("kernel.apparmor_restrict_unprivileged_userns", "1", "0"),
    ("kernel.unprivileged_userns_clone", "0", "1"),
    ("user.max_user_namespaces", "0", "15000"),
];

const PRIVILEGED_CONTAINER: &str = "if this is a container, start it with `--privileged`";

/// Checks seccomp, namespaces and cgroups. `scratch` is an empty directory for the checks.
pub(super) async fn findings(scratch: &Path) -> Result<Vec<Finding>, Failure> {
    let program = host::program()?;
    let machine = Machine::read();
    let cgroups = Cgroups::create(&program).map(|groups| {
        groups.remove();
        groups.missing()
    });
    let report = Box::pin(steading_agent::probe_isolation(&program, scratch)).await;
    let (memory, metadata) = (memory_limits(&cgroups), metadata_guard(report.network.is_ok()));
    Ok(vec![
        step_observation(steading_agent::observation_support()),
        control_groups(cgroups),
        memory,
        processes(report.processes, &machine),
        network(report.network, &machine),
        metadata,
        disposable_root(report.root, &machine),
    ])
}

/// The facts that decide which remedy applies.
#[derive(Clone, Copy, Debug)]
struct Machine {
    is_root: bool,
    /// A sysctl that blocks unprivileged user namespaces, and the value that permits them.
    blocking_sysctl: Option<(&'static str, &'static str)>,
    has_user_mode_network: bool,
    is_tun_open: bool,
}

impl Machine {
    fn read() -> Self {
        let blocking_sysctl = NAMESPACE_SYSCTLS.into_iter().find(|(name, blocking, _)| {
            let file = Path::new("/proc/sys").join(name.replace('.', "/"));
            std::fs::read_to_string(file).is_ok_and(|text| text.trim() == *blocking)
        });
        Self {
            is_root: nix::unistd::geteuid().is_root(),
            blocking_sysctl: blocking_sysctl.map(|(name, _, permitting)| (name, permitting)),
            has_user_mode_network: is_on_path("pasta") || is_on_path("slirp4netns"),
            is_tun_open: is_tun_open_to_all(),
        }
    }

    fn namespace_remedy(&self) -> String {
        self.sysctl_remedy().unwrap_or_else(|| PRIVILEGED_CONTAINER.to_owned())
    }

    fn sysctl_remedy(&self) -> Option<String> {
        self.blocking_sysctl.map(|(name, value)| format!("run `sudo sysctl -w {name}={value}`"))
    }

    /// Lists every known obstacle, so that the user does not have to find them one by one.
    fn network_remedy(&self) -> String {
        let mut steps = Vec::new();
        if self.is_root {
            steps.push("load the kernel modules veth and nf_tables".to_owned());
        } else {
            steps.extend(self.sysctl_remedy());
            if !self.has_user_mode_network {
                steps.push("install slirp4netns or passt".to_owned());
            }
            if !self.is_tun_open {
                steps.push(format!("run `sudo modprobe tun && sudo chmod 666 {TUN}`"));
            }
        }
        if self.is_root || steps.is_empty() {
            steps.push(PRIVILEGED_CONTAINER.to_owned());
        }
        format!("{}; or pass `--network shared` to run jobs on one network", steps.join("; "))
    }
}

fn step_observation(outcome: Result<(), String>) -> Finding {
    let state = match outcome {
        Ok(()) => State::Found("cached steps are observed with seccomp".to_owned()),
        Err(why) => {
            let remedy =
                format!("use a kernel with seccomp user notifications; {PRIVILEGED_CONTAINER}");
            State::Missing { why, remedy }
        }
    };
    Finding { name: "isolation", gives: "storing the results of cached steps", state }
}

fn processes(outcome: Result<(), String>, machine: &Machine) -> Finding {
    let state = match outcome {
        Ok(()) => State::Found("each job sees only its own processes".to_owned()),
        Err(why) => State::Missing { why, remedy: machine.namespace_remedy() },
    };
    Finding { name: "job processes", gives: "hiding other processes from a job", state }
}

fn network(backend: Result<&str, String>, machine: &Machine) -> Finding {
    let state = match backend {
        Ok(backend) => State::Found(format!("{backend}: each job has its own network")),
        Err(why) => State::Missing { why, remedy: machine.network_remedy() },
    };
    Finding { name: "job network", gives: "running more than one job at a time", state }
}

fn metadata_guard(has_job_network: bool) -> Finding {
    let state = if has_job_network {
        State::Found("jobs cannot reach cloud metadata servers".to_owned())
    } else {
        State::Missing {
            why: "jobs use this machine's network, which only an agent that runs as root can \
                  filter, and only with nf_tables"
                .to_owned(),
            remedy: "apply the fix for `job network`".to_owned(),
        }
    };
    Finding { name: "metadata guard", gives: "hiding a cloud machine's credentials", state }
}

fn disposable_root(outcome: Result<(), String>, machine: &Machine) -> Finding {
    let remedy = if machine.is_root {
        format!("use Linux 5.19 or later with overlayfs; {PRIVILEGED_CONTAINER}")
    } else {
        "start the agent as root, and check with `sudo stead doctor`; `stead run` does not use \
         a disposable root"
            .to_owned()
    };
    let state = match outcome {
        // Without root, the probe has tested the disposable toolchains of `stead run` instead.
        Ok(()) if !machine.is_root => State::Missing { why: "requires root".to_owned(), remedy },
        Ok(()) => State::Found("an agent's jobs can use `sudo` (not in `stead run`)".to_owned()),
        Err(why) => State::Missing { why, remedy },
    };
    Finding { name: "disposable root", gives: "`sudo` in an agent's jobs", state }
}

/// The controllers that the cgroups lack, or the reason why no cgroup can be created.
type CgroupSupport = Result<Option<String>, String>;

fn control_groups(support: CgroupSupport) -> Finding {
    let state = match support {
        Ok(None) => State::Found("memory, CPU and process limits".to_owned()),
        Ok(Some(missing)) => State::Found(format!("partial; missing controllers: {missing}")),
        Err(why) => {
            let remedy = "run as root, or use `systemd-run --user --scope -p Delegate=yes stead …`";
            State::Missing { why, remedy: remedy.to_owned() }
        }
    };
    Finding { name: "control groups", gives: "exact memory and CPU limits for jobs", state }
}

fn memory_limits(support: &CgroupSupport) -> Finding {
    let how = match support {
        Ok(missing) if missing.as_ref().is_none_or(|it| !it.contains("memory")) => {
            "enforced by cgroups"
        }
        _ => "enforced by a watchdog, so a job can briefly exceed its limit",
    };
    let state = State::Found(how.to_owned());
    Finding { name: "memory limits", gives: "the `resources` of jobs", state }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_remedy_names_exactly_the_obstacles() {
        let ready = Machine {
            is_root: false,
            blocking_sysctl: None,
            has_user_mode_network: true,
            is_tun_open: true,
        };
        let apparmor = Some((NAMESPACE_SYSCTLS[0].0, "0"));
        let bare = Machine { has_user_mode_network: false, is_tun_open: false, ..ready };
        for (machine, want) in [
            (ready, &["--privileged"][..]),
            (Machine { blocking_sysctl: apparmor, ..ready }, &["apparmor"][..]),
            (bare, &["passt", TUN][..]),
            (Machine { is_root: true, ..bare }, &["veth", "--privileged"][..]),
        ] {
            let remedy = machine.network_remedy();
            let hints = ["apparmor", "passt", TUN, "veth", "--privileged"].into_iter();
            assert_eq!(Vec::from_iter(hints.filter(|it| remedy.contains(it))), want, "{remedy}");
        }
    }

    #[test]
    fn watchdog_enforces_memory_without_the_memory_controller() {
        for (support, want) in [
            (Ok(None), "cgroups"),
            (Ok(Some("pids".to_owned())), "cgroups"),
            (Ok(Some("memory, pids".to_owned())), "watchdog"),
            (Err("read-only".to_owned()), "watchdog"),
        ] {
            assert!(memory_limits(&support).text().contains(want), "{support:?}");
        }
    }
}
