//! Drives a headless Chromium for web UI tests, using the DevTools protocol over a pair of pipes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use nix::libc;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use serde_json::{Value, json};

use steading_capabilities::skip;

use crate::test_farm::poll_until;

/// Timeout for a DevTools response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
const QUEUED_RESPONSES_MAX: usize = 16;

const LOOPBACK_ONLY: &str =
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost";

/// A Chromium process with a single tab.
#[derive(Debug)]
pub struct Browser {
    process: Child,
    calls: ChildStdin,
    answers: Receiver<Value>,
    session: Option<Value>,
    last: u64,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Starts the binary named by `STEADING_CHROMIUM`, or `chromium` by default. Reports a skipped
    /// test and returns `None` if the binary cannot be run.
    pub fn start() -> Option<Self> {
        let program = std::env::var("STEADING_CHROMIUM").unwrap_or_else(|_| "chromium".to_owned());
        if !Command::new(&program).arg("--version").output().is_ok_and(|out| out.status.success()) {
            skip("chromium", "there is no chromium");
            return None;
        }
        let profile = tempfile::tempdir().expect("a folder");
        let mut command = Command::new("sh");
        command.args(["-c", "exec \"$0\" \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1", &program]);
        command.args("--headless --remote-debugging-pipe --disable-gpu --disable-quic --no-first-run --hide-scrollbars".split(' '));
        command.args("--disable-background-networking --disable-component-update --disable-sync --disable-dev-shm-usage".split(' '));
        // Stop Chromium from opening a start page and from contacting Google for the time, accounts
        // and updates.
        command.args(["--no-startup-window", "--no-proxy-server", LOOPBACK_ONLY]);
        command
            .args(geteuid().is_root().then_some("--no-sandbox"))
            .arg(format!("--user-data-dir={}", profile.path().display()));
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = spawn_without_netlink(command);
        let (calls, said) = process.stdin.take().zip(process.stdout.take()).expect("its pipes");
        let (tell, answers) = sync_channel(QUEUED_RESPONSES_MAX);
        // This thread exits when the pipe closes.
        std::thread::spawn(move || {
            let all = BufReader::new(said)
                .split(0)
                .map_while(Result::ok)
                .filter_map(|it| serde_json::from_slice::<Value>(&it).ok());
            // Log network errors, to help diagnose a failed test.
            let all = all.inspect(|it| {
                let entry = &it["params"]["entry"];
                if entry["text"].as_str().is_some_and(|it| it.contains("net::ERR_")) {
                    eprintln!("chromium: {} {}", entry["url"], entry["text"]);
                }
            });
            all.filter(|it| it["id"].is_u64()).try_for_each(|it| tell.send(it))
        });
        let mut it = Self { process, calls, answers, session: None, last: 0, _profile: profile };
        let target = it.call("Target.createTarget", json!({"url": "about:blank"}));
        it.session = Some(
            it.call(
                "Target.attachToTarget",
                json!({"targetId": target["targetId"], "flatten": true}),
            )["sessionId"]
                .take(),
        );
        it.call("Page.enable", json!({}));
        it.call("Log.enable", json!({}));
        it.screen(1_200, "light");
        Some(it)
    }

    /// Calls a DevTools method and returns its result. Returns null if there is no result, for
    /// example during a navigation.
    pub fn call(&mut self, method: &str, params: Value) -> Value {
        self.last += 1;
        let mut call = json!({"id": self.last, "method": method, "params": params});
        if let Some(session) = &self.session {
            call["sessionId"] = session.clone();
        }
        self.calls.write_all(format!("{call}\0").as_bytes()).expect("chromium listens");
        let mut answer = self
            .answers
            .recv_timeout(RESPONSE_TIMEOUT)
            .unwrap_or_else(|error| panic!("{method}: {error}"));
        answer["result"].take()
    }

    /// Evaluates a JavaScript expression in the page. Works even if the page's own scripts are
    /// disabled.
    pub fn value(&mut self, expression: &str) -> Value {
        self.call("Runtime.evaluate", json!({"expression": expression, "returnByValue": true}))["result"]["value"].take()
    }

    pub fn wait_until(&mut self, expression: &str) {
        let holds = poll_until(|| self.value(&format!("!!({expression})")) == true);
        let at = "location.href + ', scrolled by ' + scrollY";
        assert!(holds, "never {expression} at {}:\n{}", self.value(at), self.text());
    }

    /// Returns the visible text of the page.
    pub fn text(&mut self) -> String {
        self.value("document.body.innerText").as_str().unwrap_or_default().to_owned()
    }

    pub fn wait_for_text(&mut self, text: &str) {
        self.wait_until(&format!("document.body.innerText.includes({})", json!(text)));
    }

    /// Navigates to `url` and waits until the page has loaded.
    pub fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": "about:blank"}));
        self.leave(|it| drop(it.call("Page.navigate", json!({"url": url}))));
    }

    /// Clicks the link or button that contains `text`, and waits until the next page has loaded.
    pub fn follow(&mut self, text: &str) {
        self.leave(|it| it.click(text, 0));
    }

    /// Clicks the link or button that contains `text`. `modifiers` is the DevTools modifier mask,
    /// in which 8 is Shift.
    pub fn click(&mut self, text: &str, modifiers: u32) {
        let find = format!(
            "[...document.querySelectorAll('a, button')].find(it => (it.innerText ?? it.textContent).includes({}))",
            json!(text)
        );
        self.wait_until(&find);
        let at = self.value(&format!("(it => (it.scrollIntoView({{block: 'center'}}), it.getClientRects()[0].toJSON()))({find})"));
        let [x, y] = [("x", "width"), ("y", "height")].map(|(from, size)| {
            at[from].as_f64().unwrap_or(0.0) + at[size].as_f64().unwrap_or(0.0) / 2.0
        });
        for kind in ["mousePressed", "mouseReleased"] {
            self.call("Input.dispatchMouseEvent", json!({"type": kind, "x": x, "y": y, "button": "left", "clickCount": 1, "modifiers": modifiers}));
        }
    }

    /// Presses a key: `Tab`, `Enter` or a letter.
    pub fn press(&mut self, key: &str) {
        let (code, text) = match key {
            "Tab" => (9, ""),
            "Enter" => (13, "\r"),
            letter => (0, letter),
        };
        for kind in ["keyDown", "keyUp"] {
            self.call(
                "Input.dispatchKeyEvent",
                json!({"type": kind, "key": key, "text": text, "windowsVirtualKeyCode": code}),
            );
        }
    }

    /// Runs the action `by`, which must trigger a navigation, and waits until the new page has
    /// loaded.
    pub fn leave(&mut self, by: impl FnOnce(&mut Self)) {
        self.wait_until("document.readyState == 'complete' && (window.left = true)");
        by(self);
        self.wait_until("!window.left && document.readyState == 'complete'");
    }

    /// Sets the viewport width in pixels and the colour scheme, `light` or `dark`.
    pub fn screen(&mut self, width: u32, scheme: &str) {
        self.call(
            "Emulation.setDeviceMetricsOverride",
            json!({"width": width, "height": 680, "deviceScaleFactor": 1, "mobile": false}),
        );
        self.call(
            "Emulation.setEmulatedMedia",
            json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]}),
        );
    }

    /// Returns the role and name of every node in the page's accessibility tree.
    pub fn roles(&mut self) -> Vec<(String, String)> {
        let tree = self.call("Accessibility.getFullAXTree", json!({}));
        let nodes =
            tree["nodes"].as_array().into_iter().flatten().filter(|it| it["ignored"] != true);
        let text = |value: &Value| value["value"].as_str().unwrap_or_default().trim().to_owned();
        nodes.map(|it| (text(&it["role"]), text(&it["name"]))).collect()
    }

    /// Saves a PNG screenshot to `file`.
    pub fn screenshot(&mut self, file: &Path) {
        let taken = self.call("Page.captureScreenshot", json!({}));
        let bytes =
            BASE64_STANDARD.decode(taken["data"].as_str().expect("a picture")).expect("base64");
        std::fs::write(file, bytes).expect("write a picture");
    }
}

/// Spawns Chromium without access to netlink route sockets.
///
/// When a network interface gains or loses an address, as happens whenever a container starts,
/// Chromium fails pending requests with `ERR_NETWORK_CHANGED`, even on loopback. No flag disables
/// this behaviour, but without netlink Chromium cannot detect the change.
fn spawn_without_netlink(mut command: Command) -> Child {
    let refuse = || -> Result<(), seccompiler::Error> {
        let is = |at, value: i32| {
            let value = value.cast_unsigned().into();
            SeccompCondition::new(at, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value)
        };
        let rule = SeccompRule::new(vec![is(0, libc::AF_NETLINK)?, is(2, libc::NETLINK_ROUTE)?])?;
        let filter = SeccompFilter::new(
            [(libc::SYS_socket, vec![rule])].into(),
            SeccompAction::Allow,
            SeccompAction::Errno(libc::EAFNOSUPPORT.cast_unsigned()),
            std::env::consts::ARCH.try_into()?,
        )?;
        seccompiler::apply_filter(&BpfProgram::try_from(filter)?)
    };
    // Spawn from a separate thread, because a seccomp filter cannot be removed from the thread that
    // installs it.
    let start = move || {
        // Install the filter only as root. For other users it would stop Chromium's setuid sandbox
        // from starting.
        if geteuid().is_root() {
            refuse().unwrap_or_else(|error| eprintln!("chromium hears of addresses: {error}"));
        }
        command.spawn().expect("start chromium")
    };
    std::thread::spawn(start).join().expect("chromium starts")
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGKILL);
        let _ = self.process.wait();
    }
}
