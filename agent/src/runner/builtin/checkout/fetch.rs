//! The parts of a checkout that need Git: fetching, sparse checkout, LFS and submodules. The
//! Git commands are modelled on `actions/checkout`.

use std::collections::BTreeMap;

use steading_cas::source::Depth;
use steading_model::is_commit;

use super::git::{Git, exited_with_error};
use super::inputs::{Checkout, Submodules, config_failure};
use super::token::{self, Include, header};
use super::{CheckoutProgress, ssh};
use crate::runner::outcome::StepEnd;
use crate::runner::state::path_text;
use crate::runner::step_context::{StepContext, add_to_path};

pub(super) const BRANCHES: &str = "+refs/heads/*:refs/remotes/origin/*";
pub(super) const TAGS: &str = "+refs/tags/*:refs/tags/*";

const RENEW: &str = include_str!("renew.sh");

/// The outputs of the checkout step.
type Outputs = Vec<(String, String)>;

/// Git settings through which later steps find the checkout's credentials.
struct PersistedCredentials {
    includes: Vec<Include>,
    /// The value of `core.sshCommand`.
    ssh: Option<String>,
}

pub(super) async fn run(
    work: StepContext<'_, '_, '_>,
    checkout: &Checkout,
    written: &CheckoutProgress,
) -> Result<Outputs, StepEnd> {
    let state = &work.state;
    let more = !checkout.sparse.is_empty() || checkout.lfs || checkout.submodules != Submodules::No;
    let fetches = written.lacks_history || checkout.depends_on_origin();
    if checkout.remote_ref.is_none() && (!more && !fetches || state.spec.git.is_empty()) {
        return match checkout.sparse.is_empty() {
            true => Ok(Outputs::new()),
            false => Err(config_failure(
                "actions/checkout: `sparse-checkout` requires the run's source to include a Git \
                 repository",
            )),
        };
    }
    work.host.machine.network.forward_urls([&checkout.url]).await;
    let env = environment(&work, checkout, &work.host.machine.environment)?;
    let container = Some(work.host.executor()).filter(|it| it.is_isolated());
    let within = container.map(|it| environment(&work, checkout, it.environment())).transpose()?;
    let StepContext { state, host, resolved, output, cancel } = work;
    let folder = checkout.directory(state);
    let mut git = Git {
        host,
        checkout,
        output,
        env,
        directory: folder,
        in_container: false,
        timeout: resolved.timeout,
        cancel,
        last_stderr: String::new(),
    };
    if let Some(env) = within
        && !git.works_on_host().await
    {
        (git.in_container, git.env) = (true, env);
    }
    let includes = token::persist(state, checkout)?;
    // Empty the token file, so that Git gets the token only from the environment during the
    // checkout. With the token in both places, git-lfs 3.7.1 would send two authorization headers,
    // because it ignores the empty `http.extraHeader` that should reset the first.
    token::write(state, checkout, "")?;
    ssh::write(state, checkout)?;
    let ssh = ssh::command(state, checkout).filter(|_| checkout.persist_credentials);
    let done = check_out(git, &PersistedCredentials { includes, ssh }, written).await;
    let persisted =
        ssh::remove_unpersisted_keys(state, checkout).and(token::persist(state, checkout));
    done.and_then(|outputs| persisted.map(|_| outputs))
}

async fn check_out(
    mut git: Git<'_, '_>,
    persisted: &PersistedCredentials,
    written: &CheckoutProgress,
) -> Result<Outputs, StepEnd> {
    let checkout = git.checkout;
    let Some(wanted) = &checkout.remote_ref else {
        let newer = git.catch_up(written).await?;
        git.apply_sparse_checkout().await?;
        git.fetch_lfs_and_submodules(persisted, false).await?;
        return Ok(Outputs::from_iter(newer.map(|commit| ("commit".to_owned(), commit))));
    };
    git.init_repository(persisted).await?;
    let (name, start) = git.fetch(wanted).await?;
    if !checkout.clean && git.is_sparse().await {
        git.run(&["sparse-checkout", "disable"]).await?;
    }
    git.apply_sparse_checkout().await?;
    if checkout.lfs {
        git.run(&["lfs", "install", "--local"]).await?;
    }
    let mut arguments = vec!["checkout", "--force"];
    if checkout.progress {
        arguments.insert(1, "--progress");
    }
    match &start {
        Some(start) => arguments.extend(["-B", &name, start]),
        None => arguments.push(&name),
    }
    git.run(&arguments).await?;
    git.fetch_lfs_and_submodules(persisted, true).await?;
    let commit = git.capture(&["log", "-1", "--format=%H"]).await?.trim().to_owned();
    let named = if is_commit(wanted) { "" } else { wanted.as_str() };
    let named = if wanted.is_empty() { format!("refs/heads/{name}") } else { named.to_owned() };
    git.output.line(&format!("Checked out {} at {commit}", checkout.repository));
    Ok(vec![("ref".to_owned(), named), ("commit".to_owned(), commit)])
}

/// Builds Git's environment: the step's variables, plus credential settings that Git's subprocesses
/// inherit.
fn environment(
    work: &StepContext<'_, '_, '_>,
    checkout: &Checkout,
    base: &BTreeMap<String, String>,
) -> Result<Vec<(String, String)>, StepEnd> {
    let StepContext { state, resolved, .. } = work;
    let mut env = base.clone();
    env.extend(resolved.env.clone());
    add_to_path(&mut env, work);
    if let Some(above) = state.workspace.step_paths().workspace.parent() {
        env.insert("GIT_CEILING_DIRECTORIES".to_owned(), path_text(above));
    }
    env.insert("GIT_TERMINAL_PROMPT".to_owned(), "0".to_owned());
    // Force English, because Git's error messages are parsed.
    env.insert("LANGUAGE".to_owned(), "en".to_owned());
    let mut settings = Vec::new();
    if let (Some(origin), Some(header)) = (&checkout.origin, header(state, checkout)?) {
        settings.push((format!("http.{origin}/.extraheader"), header));
        let host = origin.split_once("://").map_or("", |(_, host)| host);
        let host = host.split_once(':').map_or(host, |(host, _)| host);
        let instead = (format!("url.{origin}/.insteadOf"), format!("git@{host}:"));
        settings.extend(checkout.ssh.is_none().then_some(instead));
    }
    env.extend(ssh::command(state, checkout).map(|it| ("GIT_SSH_COMMAND".to_owned(), it)));
    let count = env.get("GIT_CONFIG_COUNT").and_then(|count| count.parse().ok()).unwrap_or(0_usize);
    for (at, (key, value)) in settings.iter().enumerate() {
        env.insert(format!("GIT_CONFIG_KEY_{}", count + at), key.clone());
        env.insert(format!("GIT_CONFIG_VALUE_{}", count + at), value.clone());
    }
    env.insert("GIT_CONFIG_COUNT".to_owned(), (count + settings.len()).to_string());
    Ok(env.into_iter().collect())
}

impl Git<'_, '_> {
    /// Initializes the repository and configures its `origin` remote and credentials.
    async fn init_repository(&mut self, persisted: &PersistedCredentials) -> Result<(), StepEnd> {
        let url = self.checkout.url.clone();
        self.run(&["init", "--quiet", "."]).await?;
        // Set the URL instead of adding a remote, because `clean: false` may keep an earlier
        // checkout.
        self.run(&["config", "remote.origin.url", &url]).await?;
        self.run(&["config", "remote.origin.fetch", BRANCHES]).await?;
        self.run(&["config", "--local", "gc.auto", "0"]).await?;
        // Without this, Git 2.54 repacks in the background despite `gc.auto=0`.
        self.run(&["config", "--local", "maintenance.auto", "false"]).await?;
        if let Some(ssh) = &persisted.ssh {
            self.run(&["config", "--local", "core.sshCommand", ssh]).await?;
        } else if !self.checkout.clean && !self.checkout.persist_credentials {
            // Ignore the error, because the setting usually does not exist.
            let _ = self.capture(&["config", "--local", "--unset", "core.sshCommand"]).await;
        }
        for Include { condition, path } in &persisted.includes {
            self.run(&["config", "--local", &format!("includeIf.{condition}.path"), path]).await?;
        }
        Ok(())
    }

    /// Fetches a ref or commit. Returns the name to check out and, for a branch, its
    /// remote-tracking ref.
    async fn fetch(&mut self, wanted: &str) -> Result<(String, Option<String>), StepEnd> {
        let is_short = !wanted.starts_with("refs/");
        let wanted = match wanted {
            "" => self.default_branch().await?,
            wanted if is_commit(wanted) || wanted.starts_with("refs/") => wanted.to_owned(),
            wanted => self.full_name(wanted).await?,
        };
        let Depth { commits, tags } = self.checkout.depth;
        let named = |name: &str| wanted.strip_prefix(name).map(str::to_owned);
        let mut specs = if commits == 0 {
            vec![BRANCHES.to_owned(), TAGS.to_owned()]
        } else if tags {
            vec![TAGS.to_owned()]
        } else {
            Vec::new()
        };
        // An earlier checkout may have left a shallow repository.
        let is_shallow = commits == 0
            && self.capture(&["rev-parse", "--is-shallow-repository"]).await?.trim() == "true";
        let from = self.checkout.pinned_commit.as_ref().unwrap_or(&wanted);
        if self.checkout.pinned_commit.is_some() && commits == 0 {
            // Fetch all branches separately first. The branch may have moved past the pinned
            // commit, and two refspecs cannot update the same ref.
            self.run_with_retries(
                &[&["fetch", "--no-tags", "origin"][..], &[&specs[0], &specs[1]]].concat(),
            )
            .await?;
            specs.clear();
        }
        if is_commit(&wanted) {
            specs.push(wanted.clone());
        } else if let Some(branch) = named("refs/heads/") {
            specs.push(format!("+{from}:refs/remotes/origin/{branch}"));
        } else if let Some(pull) = named("refs/pull/") {
            specs.push(format!("+{from}:refs/remotes/pull/{pull}"));
        } else if specs.is_empty() || !(tags && wanted.starts_with("refs/tags/")) {
            // For `v1`, also fetch tags such as `v1.2.3`, which `git describe` needs.
            let more = if is_short { "*" } else { "" };
            specs.push(format!("+{wanted}{more}:{wanted}{more}"));
        }
        let mut arguments = vec!["-c", "protocol.version=2", "fetch", "--no-tags"];
        arguments.extend(self.checkout.pinned_commit.is_none().then_some("--prune"));
        arguments.push("--no-recurse-submodules");
        arguments.extend(is_shallow.then_some("--unshallow"));
        if self.checkout.progress {
            arguments.push("--progress");
        }
        let filter = self.checkout.filter.as_ref().map(|filter| format!("--filter={filter}"));
        match &filter {
            Some(filter) => arguments.push(filter),
            None if !self.checkout.sparse.is_empty() => arguments.push("--filter=blob:none"),
            None => (),
        }
        let depth = format!("--depth={commits}");
        if commits > 0 {
            arguments.push(&depth);
        }
        arguments.push("origin");
        arguments.extend(specs.iter().map(String::as_str));
        self.run_with_retries(&arguments).await?;

        if let Some(branch) = named("refs/heads/") {
            let start = format!("refs/remotes/origin/{branch}");
            return Ok((branch, Some(start)));
        }
        if let Some(pull) = named("refs/pull/") {
            return Ok((format!("refs/remotes/pull/{pull}"), None));
        }
        Ok((wanted, None))
    }

    /// Resolves a short name to a full ref on the remote, preferring a branch over a tag.
    async fn full_name(&mut self, name: &str) -> Result<String, StepEnd> {
        let names = ["refs/heads/", "refs/tags/"].map(|kind| format!("{kind}{name}"));
        let listing = self
            .capture_with_retries(&["ls-remote", "--quiet", "origin", &names[0], &names[1]])
            .await?;
        let there =
            |full: &String| listing.lines().any(|line| line.split('\t').nth(1) == Some(full));
        let repository = &self.checkout.repository;
        names.into_iter().find(there).ok_or_else(|| {
            config_failure(&format!(
                "actions/checkout: no branch or tag named `{name}` found in `{repository}`"
            ))
        })
    }

    async fn default_branch(&mut self) -> Result<String, StepEnd> {
        let listing = self
            .capture_with_retries(&["ls-remote", "--quiet", "--symref", "origin", "HEAD"])
            .await?;
        let branch =
            listing.lines().find_map(|line| line.strip_prefix("ref: ")?.split('\t').next());
        branch.map(str::to_owned).ok_or_else(|| {
            let repository = &self.checkout.repository;
            config_failure(&format!(
                "actions/checkout: `{repository}` has no default branch; set `ref`"
            ))
        })
    }

    /// Whether an earlier checkout left sparse checkout enabled.
    async fn is_sparse(&mut self) -> bool {
        let asked = self.capture(&["config", "--default=false", "core.sparseCheckout"]).await;
        asked.is_ok_and(|it| it.trim() == "true")
    }

    /// Applies the `sparse-checkout` input, if it is set.
    async fn apply_sparse_checkout(&mut self) -> Result<(), StepEnd> {
        if self.checkout.sparse.is_empty() {
            return Ok(());
        }
        let cone = if self.checkout.sparse_cone { "--cone" } else { "--no-cone" };
        let mut arguments = vec!["sparse-checkout", "set", cone];
        // Add a trailing slash so that Git treats each name as a directory. The original action
        // gets that effect by running this before any files exist.
        let end = if self.checkout.sparse_cone { "/" } else { "" };
        let named = Vec::from_iter(
            self.checkout
                .sparse
                .iter()
                .map(|it| format!("{}{end}", it.strip_suffix(end).unwrap_or(it))),
        );
        arguments.extend(named.iter().map(String::as_str));
        self.run(&arguments).await
    }

    /// Whether the contents of all LFS files are already present. `git lfs pull` is then pointless:
    /// it would only fill `.git`, and would fail for files that were never pushed.
    async fn has_all_lfs_files(&mut self) -> bool {
        let is_whole = |line: &str| line.split(' ').nth(1) == Some("*");
        self.capture(&["lfs", "ls-files"]).await.is_ok_and(|all| all.lines().all(is_whole))
    }

    /// Fetches LFS files and submodules, if they are requested and missing.
    async fn fetch_lfs_and_submodules(
        &mut self,
        persisted: &PersistedCredentials,
        fetched: bool,
    ) -> Result<(), StepEnd> {
        if self.checkout.lfs {
            self.run(&["lfs", "install", "--local"]).await?;
            if fetched || !self.has_all_lfs_files().await {
                self.run_with_retries(&["lfs", "pull", "origin"]).await?;
            } else if let Err(end) = self.run(&["lfs", "pull", "origin"]).await {
                if !exited_with_error(&end) {
                    return Err(end);
                }
                self.output.line(
                    "`git lfs pull` failed; continuing because the run's source already includes \
                     all LFS files",
                );
            }
        }
        let recursive: &[&str] = match self.checkout.submodules {
            Submodules::No => return Ok(()),
            Submodules::Yes => &[],
            Submodules::Recursive => &["--recursive"],
        };
        // Configure the remotes of submodules that came with the source snapshot, parents before
        // nested ones.
        const NAME: &str = "test ! -e .gitmodules || { git submodule --quiet init && git submodule --quiet sync; }";
        self.run(&["submodule", "init"]).await?;
        self.run(&["submodule", "sync"]).await?;
        if !recursive.is_empty() {
            self.run(&["submodule", "--quiet", "foreach", "--recursive", NAME]).await?;
        }
        if !self.checkout.clean {
            self.env.extend(
                [("RENEW", RENEW), ("earlier", "")].map(|(name, it)| (name.into(), it.into())),
            );
            self.run(&["submodule", "--quiet", "foreach", "eval \"$RENEW\""]).await?;
        }
        // Make each submodule's `.git` a one-line file that is the same in every run, because
        // `hashFiles` reads it.
        self.run(&["submodule", "--quiet", "absorbgitdirs"]).await?;
        let depth = format!("--depth={}", self.checkout.depth.commits);
        let mut update = vec!["-c", "protocol.version=2", "submodule", "update", "--init"];
        // Force the update only after a fetch. A checkout of the run's source snapshot must keep
        // local changes in submodules.
        update.extend(fetched.then_some("--force"));
        if self.checkout.depth.commits > 0 {
            update.push(&depth);
        }
        update.extend(recursive);
        self.run_with_retries(&update).await?;
        let include = persisted.includes.first().map(|it| ["include.path", &it.path]);
        let ssh = persisted.ssh.as_ref().map(|it| ["core.sshCommand", it]);
        for setting in include.iter().chain(&ssh) {
            let set = ["git", "config", "--local"];
            self.run(&[&["submodule", "--quiet", "foreach"], recursive, &set, setting].concat())
                .await?;
        }
        Ok(())
    }
}
