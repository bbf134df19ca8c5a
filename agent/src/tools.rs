//! A job's door for build tools (`steading_cas::door`). It opens for the first step that looks as if it had use for
//! one, and lasts as long as the job: a port and a token of its own, and the scopes that the farm gives that job.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use steading_base::random_bytes;
use steading_cas::client::Actions;
use steading_cas::door::{Door, Fared, Opening, TOKEN_VARIABLE, TOOLS, URL_VARIABLE};
use steading_cas::{Blobs, Dir};
use steading_pipeline::CacheMode;
use tokio::net::TcpListener;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

/// A step that says one of these has use for a door.
const WORDS: [&str; 2] = ["ccache", "STEADING_CACHE_"];

/// What the tools of one job may put, bytes: as much as `actions/cache` keeps.
const SENT_BYTES_MAX: u64 = 10 << 30;

/// Longest path of a Unix socket.
const SOCKET_BYTES_MAX: usize = 107;

/// How long a job's end waits for what its tools put.
const DRAIN_MAX: Duration = Duration::from_secs(300);

/// The door of one job, open or not.
#[derive(Debug)]
pub struct JobDoor {
    blobs: Blobs,
    actions: Actions,
    scope: String,
    mode: CacheMode,
    open: OnceCell<Open>,
}

#[derive(Debug)]
pub(crate) struct Open {
    pub(crate) address: SocketAddr,
    pub(crate) token: String,
    /// One that was free, for the job's own server of sccache.
    spare_port: u16,
    door: Door,
    _serving: JoinSet<std::convert::Infallible>,
}

impl JobDoor {
    /// `scope`: the REAPI instance name below which the job's tools have theirs.
    pub(crate) fn new(blobs: Blobs, actions: Actions, scope: String, mode: CacheMode) -> Self {
        Self { blobs, actions, scope, mode, open: OnceCell::new() }
    }

    /// Whether it is closed, and a step that says these things in this workspace wants it open.
    pub(crate) fn is_wanted<'a>(
        &self,
        mut said: impl Iterator<Item = &'a str>,
        workspace: impl FnOnce() -> Option<Dir>,
    ) -> bool {
        let has_sign = |dir: Dir| {
            let mut signs = TOOLS.iter().flat_map(|tool| tool.signs);
            signs.any(|sign| dir.kind(OsStr::new(sign)).is_ok_and(|kind| kind.is_some()))
        };
        !self.open.initialized()
            && (self.mode.reads() || self.mode.writes())
            && (said.any(|text| WORDS.iter().any(|word| text.contains(word)))
                || workspace().is_some_and(has_sign))
    }

    /// Opens it, once. `prepare` hears of it before any step can.
    pub(crate) async fn open<F: Future<Output = io::Result<()>>>(
        &self,
        prepare: impl FnOnce(SocketAddr, String) -> F,
    ) -> io::Result<&Open> {
        let open = async {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            let (address, token) = (listener.local_addr()?, hex::encode(random_bytes::<20>()?));
            let spare_port =
                TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?.local_addr()?.port();
            let (reads, writes) =
                (self.mode.reads(), u64::from(self.mode.writes()) * SENT_BYTES_MAX);
            let opening = Opening {
                tokens: vec![token.clone()],
                tokens_in: None,
                scope: self.scope.clone(),
                reads,
                writes,
            };
            let door = Door::new(&self.blobs, &self.actions, opening).map_err(io::Error::other)?;
            prepare(address, token.clone()).await?;
            let mut serving = JoinSet::new();
            serving.spawn(door.clone().serve(listener));
            Ok(Open { address, token, spare_port, door, _serving: serving })
        };
        self.open.get_or_try_init(|| open).await
    }

    /// Tells a step where it is, and those tools that nobody has told of another cache. Whether it is open.
    pub(crate) fn tell(&self, env: &mut BTreeMap<String, String>) -> bool {
        let Some(open) = self.open.get() else { return false };
        for tool in TOOLS.iter().filter(|tool| !tool.told_by.is_empty()) {
            // A secret that is not there leaves an empty one.
            if !env.iter().any(|(name, it)| tool.is_told_by(name) && !it.is_empty()) {
                env.extend(tool.variables(open.address, &open.token));
            }
        }
        // Else all jobs of a machine find the server of the first: it compiles that one's files, and keeps them in its name.
        if !env.keys().any(|name| name.starts_with("SCCACHE_SERVER_")) {
            let socket = env.get("RUNNER_TEMP").map(|temp| format!("{temp}/sccache.sock"));
            let socket = socket.filter(|path| path.len() <= SOCKET_BYTES_MAX);
            env.extend(socket.map(|path| ("SCCACHE_SERVER_UDS".to_owned(), path)));
            // Where that is too long, and for releases that do not know it.
            env.insert("SCCACHE_SERVER_PORT".to_owned(), open.spare_port.to_string());
        }
        env.extend(open.variables());
        true
    }

    /// Waits until the farm has what tools put. A line for the job's log, where they used it.
    pub(crate) async fn finish(&self) -> Option<String> {
        let Open { door, .. } = self.open.get()?;
        let is_late = tokio::time::timeout(DRAIN_MAX, door.drained()).await.is_err();
        let Fared { hits, misses, kept, lost, trouble } = door.fared()?.borrow().clone();
        let trouble =
            if is_late { Some("the farm did not take all in time".to_owned()) } else { trouble };
        let counts = format!("cache of build tools: {hits} found, {misses} not found, {kept} kept");
        match trouble {
            Some(why) => Some(format!("##[warning]{counts}, {lost} not kept: {why}")),
            None if misses > 0 && !self.mode.writes() => Some(format!(
                "[steading] {counts}: this job only reads, for its secrets or by its `cache-mode`"
            )),
            None => (hits + misses + kept > 0).then(|| format!("[steading] {counts}")),
        }
    }
}

impl Open {
    pub(crate) fn variables(&self) -> [(String, String); 2] {
        let url = format!("http://{}", self.address);
        [(URL_VARIABLE.to_owned(), url), (TOKEN_VARIABLE.to_owned(), self.token.clone())]
    }
}
