//! Runs a real Gitea server on a loopback address for forge tests.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use steading_proto::forge::{Method, request, send};
use tokio::runtime::Runtime;

use crate::port_allocation::{reserve_port, unique_loopback_address};
use crate::test_farm::wait_for;

/// The password of every Gitea test user.
pub const PASSWORD: &str = "pass12345";

/// A Gitea server with the admin user `boss` and the private repository `boss/web`. The admin's API
/// token is also written to the file `token`.
#[derive(Debug)]
pub struct Gitea {
    pub url: String,
    pub token: String,
    program: PathBuf,
    dir: PathBuf,
    process: Option<Child>,
    runtime: Runtime,
}

impl Gitea {
    /// Sets up and starts Gitea in a subdirectory of `dir`.
    pub fn start(program: &Path, dir: &Path) -> Self {
        steading_proto::tls::install_crypto_provider();
        let (own, address) = (dir.join("gitea"), unique_loopback_address());
        let port = reserve_port(address).port();
        let url = format!("http://{address}:{port}");
        std::fs::create_dir_all(own.join("custom/conf")).expect("make its folder");
        // Gitea's in-memory queues are fast, but under load they can wrongly treat an item as
        // already queued and reject it from then on. The queues for CI jobs, pull request checks
        // and repository updates use other types, because that bug would stall them.
        let settings = format!(
            "I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\n[server]\nHTTP_ADDR = {address}\nHTTP_PORT = {port}\nROOT_URL = {url}/\n\
             DISABLE_SSH = true\n[database]\nDB_TYPE = sqlite3\nSQLITE_TIMEOUT = 20000\n[security]\nINSTALL_LOCK = true\n\
             [log]\nLEVEL = error\n[webhook]\nALLOWED_HOST_LIST = loopback\nDELIVER_TIMEOUT = 60\n[queue]\nTYPE = channel\n\
             [queue.actions_ready_job]\nTYPE = level\n[queue.pr_patch_checker]\nTYPE = level\n[queue.repo_license_updater]\nTYPE = immediate\n"
        );
        std::fs::write(own.join("custom/conf/app.ini"), settings).expect("write its settings");
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        let mut it = Self {
            url,
            token: String::new(),
            program: program.to_owned(),
            dir: own,
            process: None,
            runtime,
        };
        it.run("migrate");
        it.token = it.add_user("boss", " --admin");
        std::fs::write(dir.join("token"), &it.token).expect("write its token");
        it.serve();
        it.api("user/repos", Some(json!({"name": "web", "auto_init": true, "private": true})))
            .expect("a repository");
        it
    }

    /// Creates a user and returns the user's API token. `more` is appended to the command's
    /// arguments.
    pub fn add_user(&self, name: &str, more: &str) -> String {
        self.run(&format!("admin user create --username {name} --password {PASSWORD} --email {name}@example.com --must-change-password=false{more}"));
        self.run(&format!("admin user generate-access-token -u {name} --scopes all --raw"))
    }

    /// Starts the server and waits until it responds.
    pub fn serve(&mut self) {
        self.process = Some(self.command("web").spawn().expect("start Gitea"));
        wait_for("Gitea", || self.api("version", None).is_some());
    }

    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Calls the API as `boss`, with POST if there is a body and with GET otherwise. Returns `None`
    /// if the request fails.
    pub fn api(&self, path: &str, body: Option<Value>) -> Option<String> {
        self.api_as(
            &self.token,
            if body.is_some() { Method::POST } else { Method::GET },
            path,
            body,
        )
        .ok()
    }

    /// Calls the API with `token` and returns the response body.
    ///
    /// # Errors
    ///
    /// Returns the error message if the request fails.
    pub fn api_as(
        &self,
        token: &str,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<String, String> {
        let asked = request(method, &format!("{}/api/v1/{path}", self.url))
            .expect("a client")
            .bearer_auth(token);
        let sent = async {
            send(if let Some(body) = body { asked.json(&body) } else { asked })
                .await?
                .error_for_status()
        };
        let answer = self.runtime.block_on(sent).map_err(|error| error.to_string())?;
        Ok(String::from_utf8_lossy(&answer.body).into_owned())
    }

    /// Runs a Gitea subcommand and returns the last line of its output.
    pub fn run(&self, words: &str) -> String {
        let out = self.command(words).output().expect("run Gitea");
        assert!(out.status.success(), "{out:?}");
        String::from_utf8_lossy(&out.stdout).lines().last().unwrap_or_default().to_owned()
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(["-c", "custom/conf/app.ini"])
            .args(words.split(' '))
            .current_dir(&self.dir)
            .stdin(Stdio::null());
        command.env("GITEA_WORK_DIR", &self.dir).env("HOME", &self.dir);
        command
    }
}

impl Drop for Gitea {
    fn drop(&mut self) {
        self.kill();
    }
}
