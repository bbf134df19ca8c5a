//! Tests checkouts when the local clone and its `origin` remote each have changes that the other
//! lacks.

use super::{commit, git, pipeline, repository};
use crate::support::{CommandOutput, TestDir};

const COMMIT: &str = "git -c user.name=t -c user.email=t@example.org commit -q";
const OWN_REF: &str = "- {uses: actions/checkout@v6, id: it, with: {ref: '${{ github.ref }}'}}
    - run: test ${{ steps.it.outputs.commit }} = $(git rev-parse HEAD) && echo has $(cat a b)";

#[test]
fn a_checkout_with_a_ref_or_tags_sees_what_an_earlier_job_pushed() {
    let clone = Cloned::new();
    clone.commit("b", "unpushed");
    git(&clone.place, &["tag", "only-local"]);
    let release = format!(
        "- uses: actions/checkout@v6
         - run: echo bumped >a && {COMMIT} -am bump && git tag v2 && git push origin main v2"
    );
    let build = format!(
        "{OWN_REF}
         - {{uses: actions/checkout@v6, with: {{fetch-depth: 0, path: all}}}}
         - {{uses: actions/checkout@v6, with: {{fetch-tags: true, path: tags}}}}
         - run: echo tags $(git -C all tag) and $(git -C tags tag), still $(cat all/a)."
    );
    let build = pipeline(&build).replace("on: push\njobs:\n  a:\n", "  b:\n    needs: a\n");
    clone.place.write("ci.yml", pipeline(&release) + &build);
    let said = clone.run().assert_exit(0).assert_contains("| has bumped unpushed");
    said.assert_contains("| tags v1.0 v2 and v1.0 v2, still a.");
}

#[test]
fn a_checkout_with_a_ref_never_drops_local_work() {
    let clone = Cloned::new();
    clone.place.write("ci.yml", pipeline(OWN_REF));
    clone.push_from_elsewhere("a", "theirs");
    clone.place.write("b", "uncommitted\n");
    clone
        .run()
        .assert_exit(0)
        .assert_contains("has moved on `origin`")
        .assert_contains("| has theirs uncommitted");
    // The events of `stead promote` and `stead rollback` contain a `release` object.
    clone.place.write(".git/event.json", r#"{"release": {"name": "Roll back"}}"#);
    clone.place.replace("ci.yml", "on: push", "on: [push, workflow_dispatch]");
    let rollback =
        "run ci.yml -v --host-env --event workflow_dispatch --event-payload .git/event.json";
    clone
        .place
        .run(&Vec::from_iter(rollback.split(' ')))
        .assert_exit(0)
        .assert_contains("| has a uncommitted");
    clone.place.write("a", "mine\n");
    clone
        .run()
        .assert_exit(1)
        .assert_contains("cannot be combined with the run's uncommitted changes");
    commit(&clone.place, "diverged");
    clone
        .run()
        .assert_exit(1)
        .assert_contains("cannot be combined with the run's unpushed commits");
    // After this fetch, `origin` has no commits that the clone has not seen.
    git(&clone.place, &["fetch", "-q"]);
    clone.place.write("b", "edited\n");
    clone.run().assert_exit(0).assert_contains("| has mine edited");
    drop(clone.forge);
    let offline = clone.place.run(&["run", "ci.yml", "--verbose", "--host-env"]);
    offline
        .assert_exit(0)
        .assert_contains("cannot read `origin`")
        .assert_contains("| has mine edited");
}

#[test]
fn a_second_checkout_keeps_settings_tags_and_remotes_but_no_branches() {
    let clone = Cloned::new();
    clone.commit("a", "two");
    git(&clone.place, &["push", "-q", "origin", "main", "main:other"]);
    let check = "- run: test $(git config user.name) = Bot && git rev-parse made && git remote get-url up
        - run: test ! -e built && ! git rev-parse -q --verify work && git fsck && git diff --exit-code HEAD";
    let steps = format!(
        "- uses: actions/checkout@v6
         - run: git config user.name Bot && git tag made && git branch work && git remote add up /up && touch built
         - {{uses: actions/checkout@v6, with: {{fetch-depth: 2}}}}
         {check}
         - run: test $(git rev-list --count HEAD) = 2 && touch built
         - {{uses: actions/checkout@v6, with: {{ref: other}}}}
         {check}
         - uses: actions/checkout@v6
         {check}"
    );
    clone.place.write("ci.yml", pipeline(&steps));
    clone.run().assert_exit(0);
}

#[test]
fn a_checkout_with_files_that_a_fresh_clone_lacks_cannot_push() {
    let clone = Cloned::new();
    let steps = format!(
        "- uses: actions/checkout@v6
         - run: git add -A && {COMMIT} --allow-empty -m auto && git push --no-verify {} HEAD:refs/heads/auto",
        clone.url()
    );
    clone.place.write("ci.yml", pipeline(&steps));
    clone.place.write("notes", "private\n");
    clone
        .run()
        .assert_exit(1)
        .assert_contains("push-refused-because-the-checkout-has-uncommitted-changes");
    for (filter, reason) in [("crypt", "decrypted-or-filtered-files"), ("lfs", "lfs-files")] {
        git(&clone.place, &["config", &format!("filter.{filter}.clean"), "tr a-z A-Z"]);
        clone.commit(".gitattributes", &format!("notes filter={filter}"));
        clone
            .run()
            .assert_exit(1)
            .assert_contains(&format!("push-refused-because-the-checkout-has-{reason}"));
    }
    assert_eq!(git(&clone.place, &["ls-remote", "origin", "auto"]), "");
}

#[test]
fn a_step_that_fetches_branches_to_compare_them_sees_unpushed_commits() {
    let clone = Cloned::new();
    git(&clone.place, &["checkout", "-q", "-b", "topic"]);
    git(&clone.place, &["push", "-q", "origin", "topic"]);
    clone.commit("b", "first");
    clone.commit("c", "second");
    // These are the Git commands that `dorny/paths-filter` runs.
    let steps = "- uses: actions/checkout@v6
        - run: git fetch --no-tags --depth=100 origin main topic
        - run: echo changed $(git diff --name-only refs/remotes/origin/main...refs/remotes/origin/topic).";
    clone.place.write("ci.yml", pipeline(steps));
    clone.run().assert_exit(0).assert_contains("| changed b c.");
    clone.push_from_elsewhere("d", "theirs");
    git(&clone.forge, &["-C", "o/r", "branch", "--force", "topic", "main"]);
    clone.run().assert_exit(0).assert_contains("| changed b c.");
}

#[test]
fn a_pull_with_rebase_keeps_unpushed_commits() {
    let clone = Cloned::new();
    clone.commit("b", "mine");
    let check = |before: &str, files: &str| {
        let steps = format!(
            "- uses: actions/checkout@v6
             - run: {before} git -c user.name=a -c user.email=a@b pull --rebase
             - run: echo has $(git ls-files b d)."
        );
        clone.place.write("ci.yml", pipeline(&steps));
        clone.run().assert_exit(0).assert_contains(&format!("| has {files}."));
    };
    check("", "b");
    check("git fetch &&", "b");
    clone.push_from_elsewhere("d", "theirs");
    check("", "b d");
    check("git fetch &&", "b d");
}

#[test]
fn a_fetch_shows_newer_commits_to_a_run_that_is_behind_origin() {
    let clone = Cloned::new();
    clone.push_from_elsewhere("d", "theirs");
    git(&clone.place, &["fetch", "-q"]);
    let steps = "- uses: actions/checkout@v6
        - run: git fetch && git cat-file -e origin/main:d";
    clone.place.write("ci.yml", pipeline(steps));
    clone.run().assert_exit(0);
}

#[test]
fn a_second_checkout_drops_the_ssh_command_of_the_first() {
    let clone = Cloned::new();
    let steps = "- {uses: actions/checkout@v6, with: {ssh-key: key}}
        - run: git config core.sshCommand
        - uses: actions/checkout@v6
        - run: '! git config core.sshCommand'";
    clone.place.write("ci.yml", pipeline(steps));
    clone.run().assert_exit(0);
}

/// A clone that has pushed `main` and `v1.0` to a local bare repository. The workflow file is
/// excluded from Git.
struct Cloned {
    place: TestDir,
    forge: TestDir,
}

impl Cloned {
    fn new() -> Self {
        let clone = Self { place: repository(), forge: TestDir::empty() };
        git(&clone.forge, &["init", "-q", "--bare", "-b", "main", "o/r"]);
        git(&clone.place, &["remote", "add", "origin", &clone.url()]);
        git(&clone.place, &["push", "-q", "origin", "main", "v1.0"]);
        clone.place.write(".git/info/exclude", "ci.yml\n");
        clone
    }

    fn url(&self) -> String {
        format!("file://{}/o/r", self.forge.path().display())
    }

    fn commit(&self, file: &str, text: &str) {
        self.place.write(file, format!("{text}\n"));
        commit(&self.place, text);
    }

    fn push_from_elsewhere(&self, file: &str, text: &str) {
        let other = TestDir::empty();
        git(&other, &["clone", "-q", &self.url(), "."]);
        other.write(file, format!("{text}\n"));
        commit(&other, text);
        git(&other, &["push", "-q"]);
    }

    /// Runs the workflow with `--host-env`, which lets jobs reach the remote in the host's
    /// temporary directory.
    fn run(&self) -> CommandOutput {
        self.place.run(&["run", "ci.yml", "--verbose", "--host-env"])
    }
}
