//! Runs programs in an observation session and records their events as text.

use std::ffi::OsString;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use steading_observe::{
    Access, Address, Finished, Location, Observer, Program, SUB_COMMAND, Session, Verdict,
};
use tempfile::TempDir;

/// An empty working directory for one run.
pub(crate) struct Step {
    _directory: TempDir,
    pub(crate) root: PathBuf,
    /// The command through which the launcher is started.
    pub(crate) wrapper: Vec<OsString>,
}

impl Step {
    pub(crate) fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let root = directory.path().canonicalize().unwrap();
        // Start the launcher through a shell, because a session cannot observe a direct child.
        let wrapper = ["/bin/sh", "-c", r#""$@"; exit $?"#, "sh"].map(OsString::from).into();
        Self { _directory: directory, root, wrapper }
    }

    pub(crate) fn listen<O: Observer>(&self, program: Program, observer: O) -> Session<O> {
        let listener = UnixListener::bind(self.root.join(".session")).unwrap();
        Session::start(listener, program, observer).unwrap()
    }

    pub(crate) fn launch(&self) -> Child {
        let mut words = self.wrapper.clone();
        words.extend([std::env::current_exe().unwrap().into(), SUB_COMMAND.into()]);
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).arg(".session").env_clear().current_dir(&self.root);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    }

    pub(crate) fn run_with<O: Observer>(
        &self,
        program: Program,
        observer: O,
    ) -> (Output, Finished<O>) {
        let session = self.listen(program, observer);
        (self.launch().wait_with_output().unwrap(), session.finish())
    }

    pub(crate) fn run(&self, program: Program) -> (Output, Finished<Recorder>) {
        self.run_with(program, self.recorder())
    }

    pub(crate) fn recorder(&self) -> Recorder {
        Recorder { root: format!("{}/", self.root.display()), events: Vec::new() }
    }
}

pub(crate) fn program(argv: &[&str]) -> Program {
    Program {
        argv: argv.iter().map(ToString::to_string).collect(),
        env: vec![("PATH".to_owned(), std::env::var("PATH").unwrap())],
        candidates: vec![argv[0].into()],
    }
}

pub(crate) fn shell(script: &str) -> Program {
    program(&["/bin/sh", "-c", script])
}

/// Compiles the guest program, and returns whether that succeeded.
pub(crate) fn compile_guest(output: &Path, flags: &[&str]) -> bool {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/observe/guest.c");
    let mut compiler = Command::new("cc");
    compiler.args(["-std=gnu2x", "-pthread", source, "-o"]).arg(output).args(flags);
    compiler.status().unwrap().success()
}

/// Records events with paths relative to the step's directory. `!` marks an access that does not
/// follow a final symlink.
pub(crate) struct Recorder {
    root: String,
    pub(crate) events: Vec<String>,
}

impl Observer for Recorder {
    fn observe(&mut self, _: u32, access: Access<'_>) -> Verdict {
        let show = |Location { path, follows }: Location<'_>| {
            path.to_string_lossy().replace(&self.root, "") + if follows { "" } else { "!" }
        };
        let event = match access {
            Access::File(location, operation) => format!("{operation:?} {}", show(location)),
            Access::Rename { from, to, existing } => {
                format!("Rename {} {} {existing:?}", show(from), show(to))
            }
            Access::Link { from, to } => format!("Link {} {}", show(from), show(to)),
            Access::Serve { .. } => "Serve".to_owned(),
            Access::Contact(Address::Internet { address, is_tcp }) => {
                format!("Contact {} {}", address.ip(), if is_tcp { "TCP" } else { "UDP" })
            }
            Access::Contact(Address::Path(location)) => format!("Contact {}", show(location)),
            other => format!("{other:?}"),
        };
        match event.as_str() {
            "LookUp /start" => self.events.clear(),
            _ => self.events.push(event),
        }
        Verdict::Allow
    }
}

/// An observer made from a function.
pub(crate) struct Judge(pub(crate) fn(Access<'_>) -> Verdict);

impl Observer for Judge {
    fn observe(&mut self, _: u32, access: Access<'_>) -> Verdict {
        self.0(access)
    }
}
