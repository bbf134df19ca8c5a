//! The inner process: process 1 of the sandbox. Makes the root, gives up every
//! right, runs the command, reaps what it leaves.

use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::fchown;
use std::path::Path;
use std::process::{Command, ExitCode};

use nix::poll::{PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::{set_dumpable, set_no_new_privs, set_pdeathsig};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, Uid, setgroups, sethostname, setresgid, setresuid};
use rustix::io::Errno;
use rustix::process::{Pid, WaitOptions, wait};
use steading_base::format_error_chain;

use super::knocks::Knocks;
use super::left::{Left, Running, sought};
use super::outer::{Ended, Order, Report, map_user};
use super::spec::HOST_NAME;
use super::unseen::Links;
use super::{Bind, HOME, OUTER_ID, SPEC_BYTES_MAX, SandboxError, Spec, USER_ID};
use super::{failed, mounts};

/// Most files that the command may have open: what build tools ask for at most.
const OPEN_FILES_MAX: u64 = 1 << 20;

/// Most processes and threads inside: more than a build on a large machine has,
/// less than what starves the machine.
const PROCESSES_MAX: u64 = 16_384;

/// How often what the command left running is looked at, milliseconds, and how many times at
/// most: 5 s in all, as long as the streams of other steps are read.
const BACKGROUND_POLL_MS: u16 = 10;
const BACKGROUND_POLLS_MAX: u32 = 500;

/// Servers that did nothing for so many of them are done.
const IDLE_POLLS: u32 = 30;

/// Of the first thread's stack, bytes: what Linux gives unless told otherwise.
const STACK_BYTES: u64 = 8 << 20;

/// Exit code of a command that cannot be found, as shells say it.
const EXIT_NOT_FOUND: i32 = 127;

pub(super) fn main() -> ExitCode {
    // The outer process blocks what is meant for the command, which inherits from here.
    let _ = SigSet::empty().thread_set_mask();
    let stdin = io::stdin();
    let Ok(stream) = stdin.as_fd().try_clone_to_owned() else {
        return ExitCode::FAILURE;
    };
    let mut stream = std::fs::File::from(stream);
    let report = match run(&mut stream) {
        Ok(report) => report,
        Err(error) => Ended::NotMade(format_error_chain(&error)).into(),
    };
    let answer = serde_json::to_vec(&report).expect("numbers and text are JSON");
    // Where the outer process is gone, this one is about to be killed anyway.
    let _ = stream.write_all(&answer);
    ExitCode::SUCCESS
}

fn run(stream: &mut impl io::Read) -> Result<Report, SandboxError> {
    set_pdeathsig(Signal::SIGKILL)
        .map_err(failed("cannot set the parent-death signal of the inner process"))?;
    let Order { spec, privileged } = read_order(stream)?;
    // Constant, too, where this process may say it: only programs of the last century ask.
    let _ = std::fs::write("/proc/sys/kernel/domainname", "(none)");
    let outer_id = privileged.then(|| spec.outer_id.unwrap_or(OUTER_ID));
    build_root(&spec, outer_id)?;
    let path = spec.env.iter().find(|it| it.0 == "PATH").map_or("", |it| &it.1);
    let unseen = Links::place(&spec.unseen, path, &spec.cwd)
        .map_err(failed("cannot create placeholders for the programs hidden from PATH"))?;
    sethostname(HOST_NAME).map_err(failed("cannot set the hostname"))?;
    umask(Mode::from_bits_truncate(0o022));
    clamp_limits();
    let knocks = (!spec.network).then(Knocks::listen);
    give_up_rights(outer_id)?;
    let mut report = run_command(&spec, knocks.as_ref());
    report.running.missed = unseen.missed(path, &spec.cwd);
    Ok(report)
}

fn read_order(stream: &mut impl io::Read) -> Result<Order, SandboxError> {
    let broken = &failed::<io::Error>("cannot read the request from the outer process");
    let mut length = [0; 8];
    stream.read_exact(&mut length).map_err(broken)?;
    let length = u64::from_le_bytes(length);
    if length > SPEC_BYTES_MAX {
        return Err(broken(io::ErrorKind::InvalidData.into()));
    }
    let mut bytes = Vec::new();
    stream.take(length).read_to_end(&mut bytes).map_err(broken)?;
    serde_json::from_slice(&bytes).map_err(SandboxError::Spec)
}

fn build_root(spec: &Spec, outer_id: Option<u32>) -> Result<(), SandboxError> {
    // What is made here must be passable for the command, whatever the agent's umask.
    umask(Mode::from_bits_truncate(0o022));
    let root = &spec.root;
    mounts::private()?;
    mounts::root(root)?;
    // As where nobody is root: pipx trusts no home below a stranger's folder. Nothing of the machine is there yet, and
    // they are read-only in the end.
    let homes = spec.links.iter().filter(|(link, _)| link == Path::new(HOME)).map(|it| &*it.1);
    for above in homes.chain([Path::new(HOME)]).flat_map(|home| home.ancestors().skip(1)) {
        let _ = std::os::unix::fs::lchown(mounts::folder(root, above)?, outer_id, outer_id);
    }
    for (inside, content) in &spec.files {
        mounts::file(root, inside, content)?;
    }
    for (inside, target) in &spec.links {
        mounts::link(root, inside, target)?;
    }
    // These are empty but for tools that lie below them, as those of fnm and NixOS do.
    let own = ["/run", "/var/tmp"].map(Path::new);
    let is_below = |it: &&Bind| it.target.ancestors().skip(1).any(|above| own.contains(&above));
    let (below, others): (Vec<_>, Vec<_>) = spec.binds.iter().partition(is_below);
    others.into_iter().try_for_each(|bind| mounts::bind(root, bind))?;
    for folder in own {
        mounts::tmpfs(&mounts::folder(root, folder)?, "mode=1777")?;
    }
    below.into_iter().try_for_each(|bind| mounts::bind(root, bind))?;
    for cover in &spec.covers {
        mounts::cover(root, cover)?;
    }
    mounts::devices(root)?;
    mounts::proc(root)?;
    // Last, because it may be seen within any of these.
    mounts::bind(root, &spec.workspace)?;
    mounts::enter(root)
}

/// The same for every agent, however it was started. The host's own limits may be lower: then
/// they stay.
fn clamp_limits() {
    for (resource, soft) in [(Resource::RLIMIT_STACK, STACK_BYTES), (Resource::RLIMIT_AS, u64::MAX)]
    {
        if let Ok((_, hard)) = getrlimit(resource) {
            let _ = setrlimit(resource, hard.min(soft), hard);
        }
    }
    for (resource, max) in [
        (Resource::RLIMIT_CORE, 0),
        (Resource::RLIMIT_NOFILE, OPEN_FILES_MAX),
        (Resource::RLIMIT_NPROC, PROCESSES_MAX),
    ] {
        if let Ok((_, hard)) = getrlimit(resource) {
            let limit = hard.min(max);
            let _ = setrlimit(resource, limit, limit);
        }
    }
}

/// Becomes `runner`. The capabilities that this process has in its last user
/// namespace end when the command is executed, because that is not root there.
fn give_up_rights(outer_id: Option<u32>) -> Result<(), SandboxError> {
    let outer = if let Some(outer_id) = outer_id {
        setgroups(&[]).map_err(failed("cannot drop supplementary groups"))?;
        // Or the command could write there, and not open `/dev/stderr`. Who started this may have
        // given it something else.
        let _ = fchown(io::stdout(), Some(outer_id), Some(outer_id));
        let _ = fchown(io::stderr(), Some(outer_id), Some(outer_id));
        let (uid, gid) = (Uid::from_raw(outer_id), Gid::from_raw(outer_id));
        setresgid(gid, gid, gid).map_err(failed("cannot change the group"))?;
        setresuid(uid, uid, uid).map_err(failed("cannot change the user"))?;
        // Both are undone by the change of user: the one would leave orphans, the
        // other makes /proc/self/uid_map root's.
        set_pdeathsig(Signal::SIGKILL)
            .map_err(failed("cannot restore the parent-death signal of the inner process"))?;
        set_dumpable(true).map_err(failed("cannot set the process's dumpable flag"))?;
        outer_id
    } else {
        0
    };
    unshare(CloneFlags::CLONE_NEWUSER).map_err(failed("cannot create the user namespace"))?;
    map_user(USER_ID, outer, USER_ID, outer)?;
    // The command must not look into this process, which still has capabilities.
    set_dumpable(false).map_err(failed("cannot clear the process's dumpable flag"))?;
    set_no_new_privs().map_err(failed("cannot set `no_new_privs`"))?;
    // A kernel without filters has hardly keyrings either.
    let _ = crate::process::keyring_filter::block_keyrings();
    Ok(())
}

fn run_command(spec: &Spec, knocks: Option<&Knocks>) -> Report {
    let Some((program, arguments)) = spec.argv.split_first() else {
        return Ended::NotMade("no command to run".into()).into();
    };
    let start = |program: &Path| {
        Command::new(program)
            .args(arguments)
            .env_clear()
            .envs(spec.env.iter().map(|(key, value)| (key, value)))
            .current_dir(&spec.cwd)
            .stdin(crate::process::no_input()?)
            .spawn()
    };
    let started = start(Path::new(program)).or_else(|error| {
        match crate::process::fallback_shell_path(program) {
            Some(shell) if error.kind() == io::ErrorKind::NotFound => start(&shell),
            _ => Err(error),
        }
    });
    match started {
        Ok(child) => {
            let mut report = reap_until(Pid::from_child(&child));
            (report.running.sought, report.running.refused) =
                knocks.map(sought).unwrap_or_default();
            report
        }
        Err(error) => {
            eprintln!("sandbox: cannot start `{program}` in `{}`: {error}", spec.cwd.display());
            Ended::Exit(EXIT_NOT_FOUND).into()
        }
    }
}

/// Process 1 is the parent of every orphan. What the command left in the background may still
/// write its log or an output: it is waited for. What runs on then ends with this process, and
/// is told; of what only waits for somebody to ask it, the port.
fn reap_until(command: Pid) -> Report {
    let mut ended = None;
    let mut polls = 0;
    let mut before = None;
    loop {
        // Counted, not timed: all of this may be frozen meanwhile.
        match wait(if ended.is_some() { WaitOptions::NOHANG } else { WaitOptions::empty() }) {
            Ok(Some((pid, status))) if pid == command => {
                let signal = status.terminating_signal().map(Ended::Signal);
                ended = status.exit_status().map(Ended::Exit).or(signal);
            }
            Ok(None) if polls < BACKGROUND_POLLS_MAX => {
                if polls % IDLE_POLLS == 0 {
                    let left = Left::now();
                    if before.as_ref() == Some(&left) && left.only_serves() {
                        let running = Running::served(&left);
                        return Report { ended: ended.unwrap_or_else(gone), running };
                    }
                    before = Some(left);
                }
                polls += 1;
                let _ = poll(&mut [], PollTimeout::from(BACKGROUND_POLL_MS));
            }
            Ok(None) => {
                let cut_short = Some(Left::now().names());
                let running = Running { cut_short, ..Running::default() };
                return Report { ended: ended.unwrap_or_else(gone), running };
            }
            Err(Errno::CHILD) => return ended.unwrap_or_else(gone).into(),
            Ok(_) | Err(Errno::INTR) => (),
            Err(errno) => {
                return Ended::NotMade(format!("cannot wait for the command: {errno}")).into();
            }
        }
    }
}

fn gone() -> Ended {
    Ended::NotMade("the command exited without a status".into())
}
