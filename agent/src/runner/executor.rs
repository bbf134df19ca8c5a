//! The interface through which the runner starts a step's processes, either on the agent's machine
//! or in a container.
//!
//! The runner builds a command and asks the executor for what the command needs from the agent: a
//! port or a binary. Each executor decides which user runs the command and how to provide those.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use tokio_util::sync::CancellationToken;

use super::state::path_text;
use crate::actions::fetch::PrepareError;
use crate::containers::Container;
use crate::exec::supervisor::Supervisor;
use crate::exec::workspace::Workspace;
use crate::network::JobNetwork;
use crate::process::{Command, Exit, OutputSink, SupervisorError};

/// A place where the processes of steps run.
pub(crate) trait Executor: Send + Sync {
    /// Runs `command` until it exits. The command runs as the steps' user, unless it names a user.
    fn run<'a>(
        &'a mut self,
        command: Command,
        output: &'a mut dyn OutputSink,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Exit, SupervisorError>>;

    /// Whether no process of an earlier command is still running.
    fn is_idle(&self) -> bool;

    /// The base environment of every step.
    fn environment(&self) -> &BTreeMap<String, String>;

    /// Whether `bash` is the default shell.
    fn has_bash(&self) -> bool;

    /// Whether processes run in a container. They then share only the job's directories with the
    /// agent, and cannot use the machine's tools.
    fn is_isolated(&self) -> bool;

    /// Makes `port` of the machine's loopback interface reachable at the same address.
    fn expose_port<'a>(
        &'a mut self,
        port: u16,
        workspace: &'a Workspace,
    ) -> BoxFuture<'a, io::Result<()>>;

    /// Makes the machine's binary `program` available, and returns the path that runs it. A copy of
    /// the binary is called `name`.
    fn expose_binary<'a>(
        &'a self,
        program: &'a Path,
        name: &'static str,
    ) -> BoxFuture<'a, Result<String, PrepareError>>;

    /// Gives the agent access to the files that processes have created in the job's directories.
    fn reclaim_files<'a>(&'a mut self, workspace: &'a Workspace) -> BoxFuture<'a, ()>;
}

/// Runs processes directly on the agent's machine, under the job's supervisor.
#[derive(Debug)]
pub struct MachineExecutor<'a> {
    pub supervisor: &'a mut Supervisor,
    pub environment: BTreeMap<String, String>,
    /// The UID and GID of steps, or `None` for the agent's user.
    pub user: Option<(u32, u32)>,
    pub has_bash: bool,
    pub network: JobNetwork,
}

impl Executor for MachineExecutor<'_> {
    fn run<'a>(
        &'a mut self,
        command: Command,
        output: &'a mut dyn OutputSink,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Exit, SupervisorError>> {
        let command = Command { user: command.user.or(self.user), ..command };
        self.supervisor.run(command, output, cancel).boxed()
    }

    fn is_idle(&self) -> bool {
        self.supervisor.has_left_nothing()
    }

    fn environment(&self) -> &BTreeMap<String, String> {
        &self.environment
    }

    fn has_bash(&self) -> bool {
        self.has_bash
    }

    fn is_isolated(&self) -> bool {
        false
    }

    fn expose_port<'a>(&'a mut self, port: u16, _: &'a Workspace) -> BoxFuture<'a, io::Result<()>> {
        self.network.forward_host_port(port).boxed()
    }

    fn expose_binary<'a>(
        &'a self,
        program: &'a Path,
        _: &'static str,
    ) -> BoxFuture<'a, Result<String, PrepareError>> {
        ready(Ok(path_text(program))).boxed()
    }

    fn reclaim_files<'a>(&'a mut self, _: &'a Workspace) -> BoxFuture<'a, ()> {
        ready(()).boxed()
    }
}

impl Executor for Container {
    fn run<'a>(
        &'a mut self,
        command: Command,
        output: &'a mut dyn OutputSink,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Exit, SupervisorError>> {
        let (user, groups) = (command.user.or(self.runs_as()), self.groups.clone());
        self.supervisor.run(Command { user, groups, ..command }, output, cancel).boxed()
    }

    fn is_idle(&self) -> bool {
        self.supervisor.has_left_nothing()
    }

    fn environment(&self) -> &BTreeMap<String, String> {
        &self.environment
    }

    fn has_bash(&self) -> bool {
        self.has_bash
    }

    fn is_isolated(&self) -> bool {
        true
    }

    fn expose_port<'a>(
        &'a mut self,
        port: u16,
        workspace: &'a Workspace,
    ) -> BoxFuture<'a, io::Result<()>> {
        self.forward_to_host(port, workspace).boxed()
    }

    fn expose_binary<'a>(
        &'a self,
        program: &'a Path,
        name: &'static str,
    ) -> BoxFuture<'a, Result<String, PrepareError>> {
        self.containers.copy_binary(program, name).boxed()
    }

    fn reclaim_files<'a>(&'a mut self, workspace: &'a Workspace) -> BoxFuture<'a, ()> {
        self.restore_ownership(workspace).boxed()
    }
}
