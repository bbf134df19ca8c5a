//! The `sudo` of a disposable root. It asks the job's init process to start the command, forwards
//! signals to it, and exits with its status.
//!
//! It behaves like Ubuntu's `sudo` for a user who needs no password. Options that concern only
//! passwords are accepted and ignored.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::{CString, OsString};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{
    Gid, Group, Uid, User, geteuid, getgid, getgrouplist, getuid, setgid, setgroups, setuid,
};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;

use super::channel::{Channel, Reply, Request};
use crate::process::{Command, TRACKING_VARIABLE};

/// The name under which the agent's binary acts as `sudo`.
pub(crate) const NAME: &str = "sudo";

/// The socket of the job's init process, in the job's root.
pub(super) const SOCKET: &str = "/run/steading/sudo";

/// The `PATH` of commands, which is `secure_path` on Ubuntu.
const SECURE_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin";

/// The bits that are added to the caller's umask.
const UMASK: u32 = 0o022;

/// Variables that a command inherits without `-E`, besides locale and proxy settings.
const KEPT: [&str; 7] =
    ["COLORTERM", "DISPLAY", "LANG", "LANGUAGE", "TERM", "TZ", TRACKING_VARIABLE];

/// Run a command as another user in this job's disposable root
#[derive(Debug, Parser)]
#[command(name = NAME, version = "(built into Steading)", args_override_self = true)]
struct Options {
    /// Run the command as this user
    #[arg(short, long, default_value = "root")]
    user: String,
    /// Run the command with this primary group
    #[arg(short, long)]
    group: Option<String>,
    /// Keep all environment variables
    #[arg(short = 'E')]
    keeps_all: bool,
    /// Keep these environment variables, or all of them
    #[arg(long, value_name = "LIST", num_args = 0..=1, require_equals = true, value_delimiter = ',')]
    preserve_env: Option<Vec<String>>,
    /// Set HOME to the user's home directory, also with -E
    #[arg(short = 'H', long)]
    set_home: bool,
    /// Run the command in the user's login shell
    #[arg(short = 'i', long)]
    login: bool,
    /// Run the command in a shell
    #[arg(short, long)]
    shell: bool,
    /// Run the command in this directory
    #[arg(short = 'D', long, value_name = "DIR")]
    chdir: Option<PathBuf>,
    /// Run the command in the background
    #[arg(short, long)]
    background: bool,
    /// Show what is allowed
    #[arg(short, long)]
    list: bool,
    #[command(flatten)]
    password: PasswordOptions,
    /// Variables as NAME=VALUE, followed by the command
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Options without effect")]
struct PasswordOptions {
    #[arg(short = 'A', long)]
    askpass: bool,
    #[arg(short = 'K', long)]
    remove_timestamp: bool,
    #[arg(short = 'k', long)]
    reset_timestamp: bool,
    #[arg(short = 'n', long)]
    non_interactive: bool,
    #[arg(short = 'p', long, allow_hyphen_values = true)]
    prompt: Option<String>,
    #[arg(short = 'S', long)]
    stdin: bool,
    #[arg(short = 'v', long)]
    validate: bool,
}

pub(crate) fn main(arguments: Vec<OsString>) -> ExitCode {
    let options = Options::parse_from([NAME.into()].into_iter().chain(arguments));
    run(&options).unwrap_or_else(|error| {
        eprintln!("sudo: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let PasswordOptions { validate, reset_timestamp, remove_timestamp, .. } = options.password;
    if options.list {
        let command = options.command.join(" ");
        println!("{}", if command.is_empty() { "(ALL) NOPASSWD: ALL" } else { &command });
        return Ok(ExitCode::SUCCESS);
    }
    if options.command.is_empty() && (validate || reset_timestamp || remove_timestamp) {
        return Ok(ExitCode::SUCCESS);
    }
    let inherited = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let command = command(options, &find_user(&options.user)?, inherited.collect())?;
    let program = command.argv.first().cloned().context("no command given; see `sudo --help`")?;

    if geteuid().is_root() {
        // This keeps the caller's namespaces, as `sudo unshare --net sudo -u runner …` needs.
        return execute(&command).map(|never| match never {}).context(program);
    }

    let mut signals = Signals::new([SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2])?;
    let init = UnixStream::connect(SOCKET).context("cannot reach the job's init process")?;
    let (init, for_signals) = (Channel(init.try_clone()?), Channel(init));
    let streams = (io::stdin(), io::stdout(), io::stderr());
    let streams = [streams.0.as_fd(), streams.1.as_fd(), streams.2.as_fd()];
    let umask = Some(umask(Mode::empty()).bits() | UMASK);
    init.send(&Request::Spawn { command, umask }, &streams)?;
    init.receive::<Reply>()?.0.into_result().context(program)?;
    // The thread ends with the process.
    std::thread::spawn(move || {
        signals.forever().try_for_each(|signal| for_signals.send(&Request::Signal(signal), &[]))
    });
    let (Reply::Exited { status, .. }, _) = init.receive()? else {
        anyhow::bail!("unexpected reply")
    };
    if let Some(signal) = status.signal {
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
    let code = status.code.or(status.signal.map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Replaces this process with `command`.
fn execute(command: &Command) -> io::Result<Infallible> {
    let (Some((uid, gid)), [program, arguments @ ..]) = (command.user, &command.argv[..]) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    setgroups(&Vec::from_iter(command.groups.iter().copied().map(Gid::from_raw)))?;
    setgid(gid.into())?;
    setuid(uid.into())?;
    let mut process = std::process::Command::new(program);
    process.args(arguments).env_clear().envs(command.env.clone()).current_dir(&command.cwd);
    Err(process.exec())
}

/// Builds the command that `options` ask for. `inherited` is the caller's environment.
fn command(
    options: &Options,
    user: &User,
    inherited: BTreeMap<String, String>,
) -> anyhow::Result<Command> {
    let assignments = options.command.iter().map_while(|word| assignment(word));
    let assignments = Vec::from_iter(assignments);
    let mut argv = options.command[assignments.len()..].to_vec();
    if options.login || options.shell {
        let own = inherited.get("SHELL").filter(|_| !options.login).cloned();
        let script = (!argv.is_empty()).then(|| ["-c".to_owned(), shell_script(&argv)]);
        argv = vec![own.unwrap_or_else(|| user.shell.display().to_string())];
        argv.extend(options.login.then(|| "-l".to_owned()));
        argv.extend(script.into_iter().flatten());
    }
    if options.background {
        argv.splice(..0, ["sh", "-c", r#""$@" &"#, NAME].map(str::to_owned));
    }
    let mut env = environment(options, user, inherited);
    env.extend(assignments);

    let gid = options.group.as_deref().map_or(Ok(user.gid), find_group)?;
    let groups = getgrouplist(&CString::new(user.name.as_str())?, user.gid)?;
    let home = Some(user.dir.clone()).filter(|home| options.login && home.is_dir());
    let cwd = match (&options.chdir, home) {
        (None, Some(home)) => home,
        (dir, _) => std::env::current_dir()?.join(dir.clone().unwrap_or_default()),
    };
    Ok(Command {
        argv,
        env: env.into_iter().collect(),
        cwd,
        user: Some((user.uid.as_raw(), gid.as_raw())),
        groups: groups.into_iter().map(Gid::as_raw).collect(),
        ..Command::default()
    })
}

fn environment(
    options: &Options,
    user: &User,
    mut env: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let caller = User::from_uid(getuid()).ok().flatten().map(|user| user.name).unwrap_or_default();
    let listed = options.preserve_env.as_deref();
    let is_listed = |name: &str| listed.unwrap_or_default().iter().any(|it| it == name);
    let keeps_all = options.keeps_all || listed.is_some_and(<[_]>::is_empty);
    env.retain(|name, _| {
        let is_setting = name.starts_with("LC_") || name.to_lowercase().ends_with("_proxy");
        keeps_all || is_setting || is_listed(name) || KEPT.contains(&name.as_str())
    });
    if options.set_home || options.login {
        env.remove("HOME");
    }
    let defaults = [
        ("HOME", user.dir.display().to_string()),
        ("SHELL", user.shell.display().to_string()),
        // GitHub's runners set this in `/etc/environment`.
        ("DEBIAN_FRONTEND", "noninteractive".to_owned()),
    ];
    for (name, value) in defaults {
        env.entry(name.to_owned()).or_insert(value);
    }
    let fixed = [
        ("PATH", SECURE_PATH.to_owned()),
        ("USER", user.name.clone()),
        ("LOGNAME", user.name.clone()),
        ("SUDO_USER", caller),
        ("SUDO_UID", getuid().to_string()),
        ("SUDO_GID", getgid().to_string()),
    ];
    let fixed = fixed.into_iter().filter(|(name, _)| !is_listed(name));
    env.extend(fixed.map(|(name, value)| (name.to_owned(), value)));
    env
}

/// Parses `NAME=VALUE`.
fn assignment(word: &str) -> Option<(String, String)> {
    let (name, value) = word.split_once('=')?;
    (!name.is_empty() && !name.contains('/')).then(|| (name.to_owned(), value.to_owned()))
}

/// Joins `words` for `sh -c`. As in `sudo`, variables are expanded but nothing else is.
fn shell_script(words: &[String]) -> String {
    let escape = |character: char| {
        let is_plain = character.is_alphanumeric() || "_-$".contains(character);
        (!is_plain).then_some('\\').into_iter().chain([character])
    };
    let words = words.iter().map(|word| String::from_iter(word.chars().flat_map(escape)));
    Vec::from_iter(words).join(" ")
}

/// Looks up a user by name, or by number in the form `#UID`.
fn find_user(name: &str) -> anyhow::Result<User> {
    let user = match name.strip_prefix('#').and_then(|number| number.parse().ok()) {
        Some(uid) => User::from_uid(Uid::from_raw(uid))?,
        None => User::from_name(name)?,
    };
    user.with_context(|| format!("unknown user {name}"))
}

fn find_group(name: &str) -> anyhow::Result<Gid> {
    match name.strip_prefix('#').and_then(|number| number.parse().ok()) {
        Some(gid) => Ok(Gid::from_raw(gid)),
        None => Ok(Group::from_name(name)?.with_context(|| format!("unknown group {name}"))?.gid),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> (Vec<String>, BTreeMap<String, String>) {
        let inherited =
            [("HOME", "/home/runner"), ("PATH", "/mine"), ("TOKEN", "t"), ("no_proxy", "a")];
        let inherited = inherited.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let options = Options::try_parse_from(line.split(' ')).unwrap();
        let command = command(&options, &find_user("#0").unwrap(), inherited.into()).unwrap();
        (command.argv, command.env.into_iter().collect())
    }

    #[test]
    fn options_after_the_program_belong_to_the_program() {
        let (argv, env) = parsed("sudo -n A=b=c apt-get -u -E X=y");
        assert_eq!(argv, ["apt-get", "-u", "-E", "X=y"]);
        assert_eq!((env["A"].as_str(), env.get("X"), env.get("TOKEN")), ("b=c", None, None));
    }

    #[test]
    fn environment_is_reset_unless_it_is_preserved() {
        let seen = |line| {
            let env = parsed(line).1;
            assert_eq!(env["no_proxy"], "a");
            (env.contains_key("TOKEN"), env["HOME"] == "/home/runner", env["PATH"] == "/mine")
        };
        assert_eq!(seen("sudo env"), (false, false, false));
        assert_eq!(seen("sudo -E env"), (true, true, false));
        assert_eq!(seen("sudo --preserve-env env"), (true, true, false));
        assert_eq!(seen("sudo -EH env"), (true, false, false));
        assert_eq!(seen("sudo --preserve-env=PATH,TOKEN env"), (true, false, true));
    }

    #[test]
    fn shell_expands_only_variables() {
        assert_eq!(parsed("sudo -s echo $A;b").0[1..], ["-c", r"echo $A\;b"]);
    }
}
