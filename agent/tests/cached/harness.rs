//! A test harness that runs cached steps without a full agent.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use steading_agent::Workspace;
use steading_agent::cached::platform::Platform;
use steading_agent::cached::{CachedError, Claims, Context, History, Ran, Request, Scopes, run};
use steading_agent::exec::supervisor::Supervisor;
use steading_agent::process::{OutputSink, Stream};
use steading_agent::runner::Secrets;
use steading_agent::{Cluster, CoordinatorClient};
use steading_capabilities::skip;
use steading_cas::client::actions::Actions;
use steading_cas::fs::name_encoding::to_os_name;
use steading_cas::{ActionCache, Blobs, Store, StoreOptions};
use steading_model::DigestFunction;
use steading_proto::v1;
use steading_proto::v1::agents_server::AgentsServer;
use steading_proto::v1::claim_action_response::Decision;
use steading_workflow::job::CacheSpec;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::fake_coordinator::{Coordinator, Script};

#[derive(Clone)]
pub(crate) struct Step {
    pub(crate) script: String,
    pub(crate) shell: Vec<String>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) secrets: BTreeMap<String, String>,
    pub(crate) spec: CacheSpec,
    /// File contents by path, with names encoded as in a CAS tree.
    pub(crate) files: BTreeMap<String, String>,
    pub(crate) executable: Vec<&'static str>,
    pub(crate) working_directory: String,
    /// Files that a step after the checkout modified.
    pub(crate) later: Vec<&'static str>,
    /// The job's dedicated user, if it has one.
    pub(crate) owner: Option<(u32, u32)>,
}

impl Step {
    /// Creates a step whose inputs are `*.txt` and whose output is `out.txt`.
    pub(crate) fn new(script: &str) -> Self {
        Self {
            script: script.to_owned(),
            shell: ["bash", "-e", "{0}"].map(str::to_owned).to_vec(),
            env: BTreeMap::new(),
            secrets: BTreeMap::new(),
            spec: CacheSpec {
                inputs: vec!["**/*.txt".into(), "!out.txt".into()],
                outputs: vec!["**/out.txt".into()],
                ..CacheSpec::default()
            },
            files: BTreeMap::from([("a.txt".to_owned(), "a".to_owned())]),
            executable: Vec::new(),
            working_directory: String::new(),
            later: Vec::new(),
            owner: None,
        }
    }

    pub(crate) fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    pub(crate) fn env(&mut self, name: &str, value: &str) {
        self.env.insert(name.to_owned(), value.to_owned());
    }

    pub(crate) fn secret(&mut self, name: &str, value: &str) {
        self.secrets.insert(name.to_owned(), value.to_owned());
    }

    pub(crate) fn file(&mut self, path: &str, content: &str) {
        self.files.insert(path.to_owned(), content.to_owned());
    }
}

#[derive(Debug)]
pub(crate) struct Done {
    pub(crate) ran: Ran,
    pub(crate) log: String,
    pub(crate) workspace: PathBuf,
}

/// A callback that runs when a given word appears in the step's log.
type Event = Option<(&'static str, Box<dyn FnOnce() + Send>)>;

pub(crate) struct Farm {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) blobs: Blobs,
    pub(crate) actions: Actions,
    pub(crate) supervisor: Supervisor,
    pub(crate) platform: Arc<Platform>,
    pub(crate) program: Vec<String>,
    pub(crate) cancel: CancellationToken,
    /// Cancels the step when this text appears in its log.
    pub(crate) cancel_on: Option<&'static str>,
    event: Event,
    pub(crate) timeout: Option<Duration>,
    pub(crate) claims: Option<Claims>,
    pub(crate) _peers: JoinSet<()>,
    pub(crate) runs: u32,
}

impl Farm {
    /// Creates the harness. Returns `None` and records a skip if the machine does not support
    /// namespaces.
    pub(crate) async fn new() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let program = vec![env!("CARGO_BIN_EXE_steading-agent").to_owned()];
        if let steading_agent::sandbox::Support::Missing(why) =
            steading_agent::sandbox::support(&program, dir.path())
        {
            skip("namespaces", why);
            return None;
        }
        let options = StoreOptions { bytes_max: 1 << 30, durable: false };
        let store = Store::open(&dir.path().join("cas"), options).unwrap();
        let mut farm = Self {
            blobs: Blobs::Local(store.clone()),
            actions: Actions::Local(ActionCache::open(&store).unwrap()),
            supervisor: Supervisor::start(&program, &[], &Default::default()).unwrap(),
            platform: Arc::new(Platform::new(PathBuf::new(), BTreeMap::new())),
            program,
            cancel: CancellationToken::new(),
            cancel_on: None,
            event: None,
            timeout: None,
            claims: None,
            _peers: JoinSet::new(),
            runs: 0,
            dir,
        };
        farm.platform("/usr/bin:/bin");
        Some(farm)
    }

    pub(crate) fn platform(&mut self, path: &str) {
        self.platform = Arc::new(Platform::new(memos(), path_env(path)));
    }

    /// Installs a fake coordinator that answers claim requests with `decisions`, in order.
    pub(crate) fn coordinator(&mut self, decisions: Vec<Decision>) -> Coordinator {
        let (near, far) = tokio::io::duplex(64 << 10);
        let (say, said) = mpsc::channel(8);
        let script = Script { decisions: Mutex::new(decisions.into()), resolutions: say };
        let incoming = tokio_stream::iter([Ok::<_, std::io::Error>(far)]);
        let server = tonic::transport::Server::builder().add_service(AgentsServer::new(script));
        self._peers.spawn(async move { server.serve_with_incoming(incoming).await.unwrap() });
        let near = Mutex::new(Some(near));
        let channel = tonic::transport::Endpoint::from_static("http://script")
            .connect_with_connector_lazy(tower::service_fn(move |_| {
                let near = near.lock().unwrap().take().map(hyper_util::rt::TokioIo::new);
                async move { near.ok_or(std::io::Error::from(std::io::ErrorKind::NotConnected)) }
            }));
        let lease = v1::Lease { job_id: 1, attempt: 1, epoch: 1 };
        self.claims = Some(Claims {
            agents: CoordinatorClient::new(Cluster::single(channel)),
            lease,
            waits: <_>::default(),
        });
        Coordinator { resolutions: said, detail: String::new() }
    }

    /// Runs `happens` once, when `word` appears in the next step's log.
    pub(crate) fn when(&mut self, word: &'static str, happens: impl FnOnce() + Send + 'static) {
        self.event = Some((word, Box::new(happens)));
    }

    pub(crate) async fn run(&mut self, step: &Step) -> Done {
        self.try_run(step).await.unwrap()
    }

    /// Runs `step` in a new workspace.
    pub(crate) async fn try_run(&mut self, step: &Step) -> Result<Done, CachedError> {
        self.runs += 1;
        let root = self.dir.path().join(format!("slot{}", self.runs));
        let job = Workspace::create(root, step.owner).unwrap().with_mounts(true);
        let workspace = job.dir();
        let mut history = History::default();
        history.begin_processes([0; 32]).await;
        for (path, content) in &step.files {
            let file = workspace.join(to_os_name(path));
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, content).unwrap();
            let mode = if step.executable.contains(&path.as_str()) { 0o755 } else { 0o644 };
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        }
        date(&workspace, SystemTime::now());
        if !step.later.is_empty() {
            history.begin_processes([1; 32]).await;
            for file in &step.later {
                let file = fs::File::options().append(true).open(workspace.join(file)).unwrap();
                file.set_modified(SystemTime::now()).unwrap();
            }
        }
        history.begin_dated([2; 32]).await;
        let scratch = self.dir.path().join("scratch");
        let context = Context {
            blobs: &self.blobs,
            actions: &self.actions,
            claims: self.claims.clone(),
            supervisor: &mut self.supervisor,
            platform: &self.platform,
            program: &self.program,
            scratch: &scratch,
            agent: "test",
            behind: None,
        };
        let is_runners = |name: &str| name.starts_with("GITHUB_") || name.starts_with("RUNNER_");
        let (of_the_runner, env): (Vec<_>, _) =
            step.env.clone().into_iter().partition(|(name, _)| is_runners(name));
        let request = Request {
            // A name that is unique to this test.
            name: self.dir.path().display().to_string(),
            spec: step.spec.clone(),
            script: step.script.clone(),
            shell: step.shell.clone(),
            env: env.into_iter().collect(),
            of_the_runner,
            of_the_run: BTreeSet::from(["RUN".to_owned()]),
            path_prefix: Vec::new(),
            working_directory: step.working_directory.clone(),
            workspace: job,
            history,
            secrets: Secrets::of(&step.secrets),
            scopes: Scopes::only("test"),
            timeout: self.timeout,
        };
        let mut log = Log {
            bytes: Vec::new(),
            cancel_on: self.cancel_on,
            event: self.event.take(),
            cancel: self.cancel.clone(),
        };
        let ran = run(context, request, &mut log, &self.cancel).await?;
        assert!(!scratch.exists(), "nothing is left behind");
        Ok(Done { ran, log: String::from_utf8(log.bytes).unwrap(), workspace })
    }

    /// Asserts that no stored file contains `secret`. A canary blob proves that the search works.
    pub(crate) fn assert_stores_lack(&self, secret: &str) {
        let canary = b"put there to be found";
        self.blobs.local().unwrap().put(DigestFunction::Blake3, canary).unwrap();
        assert_eq!(self.files_containing(canary).len(), 1);
        assert_eq!(self.files_containing(secret.as_bytes()), Vec::<PathBuf>::new(), "{secret}");
    }

    fn files_containing(&self, bytes: &[u8]) -> Vec<PathBuf> {
        let (mut open, mut holders) = (vec![self.dir.path().join("cas")], Vec::new());
        while let Some(dir) = open.pop() {
            for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    open.push(path);
                } else if fs::read(&path).unwrap().windows(bytes.len()).any(|here| here == bytes) {
                    holders.push(path);
                }
            }
        }
        holders
    }

    pub(crate) fn lose_blob(&self, content: &[u8]) {
        let name = blake3::hash(content).to_hex().to_string();
        let mut open = vec![self.dir.path().join("cas")];
        let mut lost = 0;
        while let Some(dir) = open.pop() {
            for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
                if entry.path().is_dir() {
                    open.push(entry.path());
                } else if entry.file_name().to_string_lossy().starts_with(&name) {
                    fs::remove_file(entry.path()).unwrap();
                    lost += 1;
                }
            }
        }
        assert!(lost > 0);
    }
}

struct Log {
    bytes: Vec<u8>,
    cancel_on: Option<&'static str>,
    event: Event,
    cancel: CancellationToken,
}

impl OutputSink for Log {
    fn write(&mut self, _: Stream, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        let said = |word: &str| String::from_utf8_lossy(&self.bytes).contains(word);
        if self.cancel_on.is_some_and(said) {
            self.cancel.cancel();
        }
        if let Some((_, happens)) = self.event.take_if(|(word, _)| said(word)) {
            happens();
        }
    }
}

/// Returns the directory of tool digests that all tests share, because hashing the machine's tools
/// is slow.
pub(crate) fn memos() -> PathBuf {
    steading_agent::cached::platform::memo_dir(Path::new(env!("CARGO_TARGET_TMPDIR")))
}

pub(crate) fn path_env(path: &str) -> BTreeMap<String, String> {
    BTreeMap::from([("PATH".to_owned(), path.to_owned())])
}

/// Returns the mode and content of every file under `dir`.
pub(crate) fn tree(dir: &Path) -> BTreeMap<String, (u32, String)> {
    let mut found = BTreeMap::new();
    let mut open = vec![dir.to_owned()];
    while let Some(folder) = open.pop() {
        for entry in fs::read_dir(&folder).unwrap().map(Result::unwrap) {
            let path = entry.path();
            if path.is_dir() {
                open.push(path);
                continue;
            }
            let name = path.strip_prefix(dir).unwrap().display().to_string();
            let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
            found.insert(name, (mode, fs::read_to_string(&path).unwrap()));
        }
    }
    found
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Gives all files the same modification time, as a checkout does.
fn date(dir: &Path, time: SystemTime) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            date(&entry.path(), time);
        }
        fs::File::open(entry.path()).unwrap().set_modified(time).unwrap();
    }
}

/// Makes a path accessible to all users. Temporary directories are private, but test tools must be
/// reachable.
pub(crate) fn open(dir: &Path) {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Creates a directory that all users can reach, outside `/tmp` because jobs have a private `/tmp`.
/// Returns `None` and records a skip if that is not possible.
pub(crate) fn public_tempdir() -> Option<tempfile::TempDir> {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    if ["/tmp", "/var/tmp"].iter().any(|it| dir.path().starts_with(it)) {
        skip("open-checkout", format!("jobs cannot see `{}`", dir.path().display()));
        return None;
    }
    open(dir.path());
    let is_closed = |above: &Path| fs::metadata(above).unwrap().permissions().mode() & 1 == 0;
    if let Some(closed) = dir.path().ancestors().find(|above| is_closed(above)) {
        skip("open-checkout", format!("other users cannot enter `{}`", closed.display()));
        return None;
    }
    Some(dir)
}
