//! Starts and stops the child processes of a trial farm. Each child runs this binary as a
//! coordinator or an agent.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child as Process, ChildStdin, Command};
use tokio::task::JoinSet;

use crate::signals::END_WITH_STDIN_VAR;

/// Timeout for a child to print its listen addresses. A joining coordinator first waits for the
/// other coordinators.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Environment variable that passes the join token to a child.
const TOKEN_VAR: &str = "STEADING_TOKEN";

/// Prefix of the line on which a coordinator prints a listen address.
const LISTENING_PREFIX: &str = "listening on ";

/// The command that starts a child process.
#[derive(Clone, Debug)]
pub struct ChildCommand {
    /// The child's name, which is also used for its log file and its data directory.
    pub name: String,
    pub program: String,
    pub arguments: Vec<String>,
    /// The file that receives the child's stdout and stderr.
    pub log: PathBuf,
}

/// A running child process. The child is killed when this value is dropped, and exits by itself if
/// the parent process dies.
#[derive(Debug)]
pub struct Child {
    pub name: String,
    process: Process,
    /// Kept open for as long as the parent lives. The child exits when its stdin closes.
    _stdin: Option<ChildStdin>,
    /// The task that copies the child's stdout to its log file.
    copying: JoinSet<()>,
    lines: tokio::sync::mpsc::Receiver<String>,
}

/// Maximum number of unread stdout lines. Further lines are written only to the log file.
const LINES_MAX: usize = 16;

impl ChildCommand {
    /// Starts the child process. The join token is passed in the environment, because other users
    /// can see a process's arguments.
    ///
    /// # Errors
    ///
    /// Fails if the log file cannot be opened or the process cannot be spawned.
    pub fn start(&self, token: Option<&str>) -> anyhow::Result<Child> {
        let failed = || format!("cannot start {}", self.name);
        let log = open(&self.log).with_context(failed)?;
        let copy = tokio::fs::File::from_std(log.try_clone().with_context(failed)?);
        let mut command = Command::new(&self.program);
        match token {
            Some(token) => command.env(TOKEN_VAR, token),
            None => command.env_remove(TOKEN_VAR),
        };
        let mut process = command
            .args(&self.arguments)
            .env(END_WITH_STDIN_VAR, "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            // Use a separate process group, so that Ctrl-C reaches only the parent, which stops its
            // children in order.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .with_context(failed)?;
        let (line_sender, lines) = tokio::sync::mpsc::channel(LINES_MAX);
        let mut copying = JoinSet::new();
        if let Some(out) = process.stdout.take() {
            copying.spawn(async move {
                let (mut out, mut copy) = (BufReader::new(out).lines(), copy);
                while let Ok(Some(line)) = out.next_line().await {
                    // A failure to write the log must not stop the farm.
                    let _ = copy.write_all(format!("{line}\n").as_bytes()).await;
                    let _ = line_sender.try_send(line);
                }
            });
        }
        let stdin = process.stdin.take();
        Ok(Child { name: self.name.clone(), process, _stdin: stdin, copying, lines })
    }
}

impl Child {
    /// The process ID, or `None` after the process has exited.
    pub fn pid(&self) -> Option<u32> {
        self.process.id()
    }

    /// Waits for the child to print `count` listen addresses, and returns them.
    ///
    /// # Errors
    ///
    /// Fails if the child exits or the wait times out.
    pub async fn listening(&mut self, count: usize) -> anyhow::Result<Vec<String>> {
        let (mut addresses, lines) = (Vec::new(), &mut self.lines);
        let read = async {
            while addresses.len() < count {
                let line = lines.recv().await?;
                addresses.extend(line.strip_prefix(LISTENING_PREFIX).map(str::to_owned));
            }
            Some(())
        };
        match tokio::time::timeout(LISTEN_TIMEOUT, read).await {
            Ok(Some(())) => Ok(addresses),
            Ok(None) => bail!("{} exited before it started listening", self.name),
            Err(_) => bail!("timed out waiting for {} to start listening", self.name),
        }
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    ///
    /// Any error from the operating system.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.process.wait().await
    }

    /// Sends SIGTERM, and kills the process if it has not exited within `grace_period`. Returns
    /// whether the process exited in time.
    pub async fn stop(mut self, grace_period: Duration) -> bool {
        let Some(pid) = self.pid().and_then(|pid| i32::try_from(pid).ok()) else { return true };
        let pid = Pid::from_raw(pid);
        // Also send SIGCONT, because a suspended process does not handle SIGTERM. Ignore errors,
        // because the process may have exited.
        let _ = kill(pid, Signal::SIGTERM);
        let _ = kill(pid, Signal::SIGCONT);
        let stopped = tokio::time::timeout(grace_period, self.process.wait()).await.is_ok();
        if !stopped {
            // Ignore errors, because the process may have just exited.
            let _ = self.process.kill().await;
        }
        self.copying.shutdown().await;
        stopped
    }
}

fn open(log: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(log)
}
