//! The words of a step: of its script, and of the files of the workspace that it names.

#[cfg(test)]
mod tests;
mod unsaid;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::LazyLock;

use steading_cas::fs::name_encoding::to_os_name;
use steading_cas::tree::{Directory, Entry};
use steading_cas::util::threads;
use steading_cas::{Dir, Store};
use steading_model::DigestFunction;

use super::machine::{ASKS_FOR_FEATURES, ASKS_FOR_KERNEL};
use crate::cached::home::PACKAGES;
use crate::cached::said::{Heard, Names, WHOLE, is_pipeline, says_whole, whole_word};
use crate::cached::servers::ASKS_FOR_PROCESSES;

/// Files of any kind that are looked into for one step, and the bytes of one.
const FILES_MAX: usize = 64;
const FILE_BYTES_MAX: u64 = 256 << 10;

/// Besides these, bytes of all its scripts, and how many of them may lead to the next one.
pub(super) const SCRIPTS_BYTES_MAX: u64 = 16 << 20;
const SCRIPTS_DEPTH_MAX: usize = 16;

/// A file with a zero among so many of its first bytes is no text.
const BEGIN_BYTES: u64 = 8_000;

/// How a path in the home begins, where that is more than one token.
const HOMES: [&str; 4] = ["${HOME}/", "${HOME}\"/", "$(HOME)/", "$HOME\"/"];

/// How a name goes on that no later step knows.
const BY_CHANCE: [&str; 3] = ["$$", "$RANDOM", "${RANDOM"];

/// The word of a step that names something above a folder.
pub(super) const UP: &str = "..";

/// Begins the words that say how a name in `/tmp` begins.
pub(crate) const IN_TMP: &str = "/tmp/^";

/// What some programs read without being told.
const IMPLIED: [(&str, &[&str]); 15] = [
    ("make", &["Makefile", "makefile", "GNUmakefile"]),
    ("gmake", &["Makefile", "makefile", "GNUmakefile"]),
    ("just", &["justfile", "Justfile"]),
    ("npm", &["package.json"]),
    ("yarn", &["package.json"]),
    ("pnpm", &["package.json"]),
    ("bun", &["package.json"]),
    ("deno", &["deno.json", "deno.jsonc", "package.json"]),
    ("pdm", &["pyproject.toml"]),
    ("cargo", &["rust-toolchain.toml", "rust-toolchain"]),
    ("rustc", &["rust-toolchain.toml", "rust-toolchain"]),
    ("cmake", &["CMakeLists.txt"]),
    ("meson", &["meson.build"]),
    ("nox", &["noxfile.py"]),
    ("tox", &["tox.ini"]),
];

/// Words by which these read the file of another folder, and by which they run scripts of a workspace's packages.
const ELSEWHERE: &str = "--cwd --dir --directory --prefix -C -S add_subdirectory cd pushd";
const OF_PACKAGES: &str =
    "--filter --recursive --workspace --workspaces -F -r -w -ws foreach lerna nx turbo workspace";

/// Files by which programs build, in whichever folder: what these ask the machine, the step asks,
/// though nobody names them.
const BUILD_FILES: [&str; 15] = [
    ".bazelrc",
    "CMakeLists.txt",
    "CMakePresets.json",
    "Cargo.toml",
    "GNUmakefile",
    "Makefile",
    "SConstruct",
    "build.rs",
    "config",
    "config.guess",
    "config.toml",
    "configure",
    "makefile",
    "meson.build",
    "wscript",
];
const BUILD_ENDINGS: [&str; 9] =
    [".bash", ".cmake", ".gyp", ".gypi", ".mak", ".mk", ".pl", ".py", ".sh"];

/// How files by which programs build ask the repository for a version: as a shell, as a list, or by
/// what does that for them.
const ASKS_GIT: [&str; 11] = [
    "git describe",
    "git rev-list",
    "git rev-parse",
    "\"git\", \"describe",
    "\"git\", \"rev-parse",
    "'git', 'describe",
    "Command::new(\"git\"",
    "git-version",
    "shadow-rs",
    "vergen",
    "vergen-gix",
];

/// Programs of which a home may hold others than the machine: a build that nobody named the files
/// of would quietly run with another version.
const OF_HOMES: [&str; 7] = ["node", "npm", "npx", "pip", "pip3", "python", "python3"];

/// How CMake calls one of them.
const BY_CMAKE: [(&str, &str); 3] =
    [("Python", "python"), ("Python3", "python3"), ("PythonInterp", "python")];

/// What the run says of itself and is the same when it is run again.
const OF_THE_RUN: [&str; 25] = [
    "GITHUB_ACTOR",
    "GITHUB_ACTOR_ID",
    "GITHUB_API_URL",
    "GITHUB_BASE_REF",
    "GITHUB_EVENT_NAME",
    "GITHUB_GRAPHQL_URL",
    "GITHUB_HEAD_REF",
    "GITHUB_JOB",
    "GITHUB_REF",
    "GITHUB_REF_NAME",
    "GITHUB_REF_PROTECTED",
    "GITHUB_REF_TYPE",
    "GITHUB_REPOSITORY",
    "GITHUB_REPOSITORY_ID",
    "GITHUB_REPOSITORY_OWNER",
    "GITHUB_REPOSITORY_OWNER_ID",
    "GITHUB_SERVER_URL",
    "GITHUB_SHA",
    "GITHUB_TRIGGERING_ACTOR",
    "GITHUB_WORKFLOW",
    "GITHUB_WORKFLOW_REF",
    "GITHUB_WORKFLOW_SHA",
    "RUNNER_ARCH",
    "RUNNER_ENVIRONMENT",
    "RUNNER_OS",
];

/// What a file says that reads all variables of the run: `name.startswith('GITHUB_')`.
const BEGINNINGS: [&str; 2] = ["GITHUB_", "RUNNER_"];

/// What it says of the machine and the step, and may be another one then.
const OF_THE_AGENT: [&str; 6] = [
    "GITHUB_ACTION",
    "GITHUB_RETENTION_DAYS",
    "RUNNER_DEBUG",
    "RUNNER_NAME",
    "RUNNER_TOOL_CACHE",
    "RUNNER_WORKSPACE",
];

/// Endings of files of a source that nobody runs, and few programs read.
const OF_PEOPLE: [&str; 8] = [".adoc", ".csv", ".lock", ".log", ".md", ".rst", ".svg", ".tsv"];

/// Folders of what others wrote: much of it can tell many forges apart, and asks each for its
/// variables.
pub(super) const OF_OTHERS: [&str; 5] = ["node_modules", "site-packages", ".venv", "venv", ".yarn"];

/// Says that a script leaves out what it names.
const LEAVES_OUT: [&str; 4] = ["--exclude", "--ignore", "-path", "-prune"];

/// A file of the source with more bytes is data, or written by a program, unless programs build by it.
const SOURCE_BYTES_MAX: u64 = 1 << 20;

/// Files that a thread looks into at a time.
const FILES_AT_ONCE: usize = 128;

/// All words that the script says, and that the declared inputs say that it names, and
/// those that they name. Decides which of the machine's tools a step gets to see, and what of the
/// job's temporary files. Most of its variables are decided by all that its inputs say.
pub(crate) fn words(
    script: &str,
    workspace: &Dir,
    working_directory: &str,
    inputs: &Directory,
    contents: (&Store, &Heard),
) -> BTreeSet<String> {
    let (mut words, mut read) = (BTreeSet::new(), BTreeSet::new());
    let place = (workspace, working_directory, inputs);
    follow(vec![script.to_owned()], place, &mut words, &mut read);
    let (runs, sure) = (read.clone(), words.clone());
    let (mut scripts, mut room) = (scripts(inputs), SCRIPTS_BYTES_MAX);
    for _ in 0..SCRIPTS_DEPTH_MAX {
        let meant = scripts.extract_if(.., |(path, _)| is_meant(path, working_directory, &words));
        let new = meant.filter(|(path, size)| *size > FILE_BYTES_MAX || !read.contains(path));
        let texts =
            Vec::from_iter(new.filter_map(|(path, _)| text_within(workspace, &path, &mut room)));
        if texts.is_empty() {
            break;
        }
        follow(texts, place, &mut words, &mut read);
    }
    // Each `configure` says some of these, and would never be a hit.
    let temporary = WHOLE.into_iter().filter(|it| *it != "RUNNER_TEMP").map(whole_word);
    let costly = ASKS_GIT.into_iter().chain(ASKS_FOR_PROCESSES).map(str::to_owned);
    for word in costly.chain(temporary).filter(|word| !sure.contains(word)) {
        words.remove(&word);
    }
    words.extend(asked(script, inputs, contents, &|_| true, &|path| runs.contains(path)));
    if lists_variables(script) {
        words.extend(OF_THE_RUN.map(str::to_owned));
    }
    let called = BY_CMAKE.iter().filter(|(name, _)| words.contains(*name));
    let called: Vec<String> = called.map(|(_, program)| (*program).to_owned()).collect();
    words.extend(called);
    words.extend(unsaid::unsaid(&words, inputs, |path| text_within(workspace, path, &mut room)));
    words
}

/// Adds the words of these texts, and of the inputs whose paths they have, which join `read`.
fn follow(
    mut open: Vec<String>,
    (workspace, working_directory, inputs): (&Dir, &str, &Directory),
    words: &mut BTreeSet<String>,
    read: &mut BTreeSet<String>,
) {
    while let Some(text) = open.pop() {
        words.extend(WHOLE.iter().filter(|it| says_whole(&text, it)).map(|it| whole_word(it)));
        let text = HOMES.iter().fold(text, |text, home| text.replace(home, " ~/"));
        words.extend(begun_in_tmp(&text).map(|begin| format!("{IN_TMP}{begin}")));
        let mut files = Vec::new();
        for token in text.split(|c: char| c.is_whitespace() || "'\"`;|&()<>=,{}$".contains(c)) {
            files.push(token.trim_start_matches("./"));
            if let Some(inside) = ["~/", "HOME/"].iter().find_map(|home| token.strip_prefix(home)) {
                words.insert(format!("~/{}", inside.trim_end_matches('/')));
            }
            if token.split('/').any(|part| part == UP) {
                words.insert(UP.to_owned());
            }
            for word in token.split(|c: char| !(c.is_alphanumeric() || "._-".contains(c))) {
                let (begin, word) = (word.trim_start_matches('.'), word.trim_matches('.'));
                if !word.is_empty() && word.len() <= 64 && !words.contains(word) {
                    words.insert(word.to_owned());
                    // `app-$GITHUB_SHA.tgz`, `process.env.RUNNER_OS`
                    let parts = word.split(['-', '.']).filter(|it| it.len() < word.len());
                    words.extend(parts.filter(|it| is_variable(it)).map(str::to_owned));
                    let implied = IMPLIED.iter().filter(|(program, _)| *program == word);
                    files.extend(implied.flat_map(|(_, files)| files.iter().copied()));
                }
                // `/tmp/app.$VERSION`: its beginning.
                if begin.len() == word.len() + 1 && begin.len() <= 64 {
                    words.insert(begin.to_owned());
                }
            }
        }
        for file in files {
            if read.len() < FILES_MAX
                // What is not declared must not change the key.
                && let Some(path) = path_of(inputs, working_directory, file)
                && read.insert(path.clone())
                && let Some(text) = text_of(workspace, &path, FILE_BYTES_MAX)
            {
                open.push(text);
            }
        }
    }
}

/// Paths and sizes of the source's own files that are run, or that programs build by.
fn scripts(inputs: &Directory) -> Vec<(String, u64)> {
    let mut all = Vec::new();
    inputs.visit(&mut |path, entry| {
        let name = path.rsplit('/').next().unwrap_or(path);
        if let Entry::File(file) = entry
            && !is_of_others(path)
            && (file.executable && !name.contains('.')
                || BUILD_ENDINGS.iter().any(|ending| name.ends_with(ending))
                || IMPLIED.iter().any(|(_, files)| files.contains(&name)))
        {
            all.push((path.to_owned(), file.digest.size));
        }
    });
    all
}

/// Whether a step says the name of a script and that of its folder, wherever: `cd ci && ./x.sh`, `make -C lib`,
/// `$(dirname $0)/x.sh`.
fn is_meant(path: &str, working_directory: &str, words: &BTreeSet<String>) -> bool {
    let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
    let says = |name: &str| words.contains(name.trim_matches('.'));
    if !says(name) && !IMPLIED.iter().any(|(it, files)| files.contains(&name) && says(it)) {
        return false;
    }
    let [here, at] = [working_directory, folder].map(|it| Path::new("/").join(it));
    let says_any = |list: &str| list.split(' ').any(says);
    let options = || words.iter().take_while(|it| it.starts_with('-'));
    // Also as in `make -sC lib`.
    let moves = || says_any(ELSEWHERE) || options().any(|it| it.len() <= 4 && it.ends_with('C'));
    at == here
        || name == "package.json" && at.starts_with(&here) && says_any(OF_PACKAGES)
        || folder.rsplit('/').next().is_some_and(says) && (says(name) || moves())
        || here.starts_with(&at) && (words.contains(UP) || says("GITHUB_WORKSPACE"))
}

/// How names in `/tmp` begin that go on with a variable or a wildcard: `/tmp/app-$VERSION.tgz`.
fn begun_in_tmp(text: &str) -> impl Iterator<Item = &str> {
    text.split("/tmp/").skip(1).filter_map(|it| {
        let (begin, rest) =
            it.split_at(it.find(|c: char| !c.is_alphanumeric() && !"._-".contains(c))?);
        (begin.len() > 1
            && rest.starts_with(['$', '*', '`'])
            && !BY_CHANCE.iter().any(|it| rest.starts_with(it)))
        .then_some(begin)
    })
}

/// Whether one of its commands prints the whole environment.
fn lists_variables(script: &str) -> bool {
    let is_list = |command: &str| {
        let words = command.split_whitespace().take_while(|word| !word.contains(['>', '<']));
        let words: Vec<&str> = words.collect();
        matches!(words[..], ["env" | "printenv"] | ["export", "-p"] | ["compgen", "-e"])
    };
    script.split(['\n', ';', '|', '&', '(', ')', '`']).any(is_list)
}

/// Whether it looks like the name of a variable.
fn is_variable(word: &str) -> bool {
    word.contains(|c: char| c.is_ascii_uppercase()) && !word.contains(|c: char| c.is_lowercase())
}

/// Whether the script runs git or looks into a repository, or the words of files ask it.
pub(crate) fn asks_git(script: &str, words: &BTreeSet<String>) -> bool {
    let mut said = script.split(|c: char| c.is_whitespace() || ";|&()`'\"".contains(c));
    let leaves_out = LEAVES_OUT.iter().any(|option| script.contains(option));
    said.any(|word| word == "git" || !leaves_out && word.split('/').any(|name| name == ".git"))
        || ASKS_GIT.iter().any(|question| words.contains(*question))
}

static QUESTIONS: LazyLock<Names> = LazyLock::new(|| Names::new(questions()));
static GIT: LazyLock<Names> = LazyLock::new(|| Names::new(ASKS_GIT.map(str::to_owned)));
static RUN: LazyLock<Names> = LazyLock::new(|| {
    let all = OF_THE_RUN.iter().chain(&OF_THE_AGENT).chain(&BEGINNINGS);
    Names::new(all.map(|name| (*name).to_owned()))
});

fn questions() -> impl Iterator<Item = String> {
    let all = ASKS_FOR_FEATURES.iter().chain(&ASKS_FOR_KERNEL).chain(&OF_HOMES);
    all.copied().chain(BY_CMAKE.map(|(name, _)| name)).map(str::to_owned)
}

/// What a step may ask for that builds by a file that cannot be read.
fn everything() -> BTreeSet<String> {
    let all = ASKS_GIT.iter().chain(&OF_THE_RUN).chain(&OF_THE_AGENT);
    questions().chain(all.map(|name| (*name).to_owned())).collect()
}

/// The same of what earlier steps left around the workspace, but for what programs keep there for
/// themselves, unless one of these words names it.
pub(crate) fn asked_beside(
    folder: &Directory,
    words: &BTreeSet<String>,
    contents: (&Store, &Heard),
) -> BTreeSet<String> {
    let counts = |path: &str| {
        let is_own = !path.starts_with('.')
            && !PACKAGES.iter().any(|(_, packages)| path.starts_with(packages))
            && !is_of_others(path);
        is_own || path.rsplit('/').next().is_some_and(|name| words.contains(name.trim_matches('.')))
    };
    asked("", folder, contents, &counts, &counts)
}

/// What the script, and the files by which programs build, ask the machine, its homes and git for;
/// and what the source's own files ask the run for. Git only where the step is known to run the file:
/// who asks it all the same is noticed.
fn asked(
    script: &str,
    inputs: &Directory,
    (store, heard): (&Store, &Heard),
    counts: &dyn Fn(&str) -> bool,
    runs: &dyn Fn(&str) -> bool,
) -> BTreeSet<String> {
    let (asked, git, run) = (QUESTIONS.afresh(), GIT.afresh(), RUN.afresh());
    asked.look_in(script);
    git.look_in(script);
    let mut files = Vec::new();
    inputs.visit(&mut |path, entry| {
        let Entry::File(file) = entry else { return };
        let name = path.rsplit('/').next().unwrap_or(path);
        let builds = BUILD_FILES.contains(&name)
            || BUILD_ENDINGS.iter().any(|ending| name.ends_with(ending));
        // Some programs put variables into files, as `envsubst` does.
        let is_read = || {
            file.digest.size <= SOURCE_BYTES_MAX
                && !OF_PEOPLE.iter().any(|ending| name.ends_with(ending))
                && !is_for_jobs(path)
        };
        let is_own = !is_of_others(path) && (builds || is_read());
        // numpy brings the script along that told its version when it was built.
        let sought = [(&asked, builds), (&git, builds && is_own && runs(path)), (&run, is_own)];
        let sought = sought.into_iter().filter(|(_, is)| *is && counts(path)).map(|(it, _)| it);
        let sought = Vec::from_iter(sought.filter(|names| !heard.recalls(names, &file.digest)));
        if !sought.is_empty() {
            files.push((file.digest, builds, sought));
        }
    });
    let shares = (threads::file_thread_count(), FILES_AT_ONCE);
    let missed = threads::map(&files, shares, |(digest, builds, sought)| {
        let read = |mut text| heard.read(sought, (Some(digest), &mut text), &|_| false);
        // Not in the workspace, where it may be another one by now.
        let blob = store.open_blob(DigestFunction::Blake3, digest).ok().flatten();
        blob.is_none_or(|it| as_text(it, digest.size).and_then(read).is_err()) && *builds
    });
    if missed.contains(&true) {
        return everything();
    }
    let mut said = asked.said();
    let run = run.said();
    for begun in BEGINNINGS.iter().filter(|begun| run.contains(**begun)) {
        let all = OF_THE_RUN.iter().filter(|name| name.starts_with(begun));
        said.extend(all.map(|name| (*name).to_owned()));
    }
    said.extend(git.said().into_iter().chain(run));
    said
}

fn is_of_others(path: &str) -> bool {
    path.split('/').any(|part| OF_OTHERS.contains(&part))
}

/// What it says of variables is for the job, and not for a step.
fn is_for_jobs(path: &str) -> bool {
    is_pipeline(path) || matches!(path.rsplit('/').next(), Some("action.yml" | "action.yaml"))
}

/// Where among the inputs a file is that is named in this folder; none where there is no such
/// file. Asked of every word of a source.
pub(super) fn path_of(inputs: &Directory, working_directory: &str, file: &str) -> Option<String> {
    let parts = || {
        let parts = working_directory.split('/').chain(file.split('/'));
        parts.filter(|part| !matches!(*part, "" | "."))
    };
    let mut at = None;
    let mut folder = Some(inputs);
    for part in parts() {
        at = folder?.entries.get(part);
        folder = match at {
            Some(Entry::Directory(inner)) => Some(inner),
            _ => None,
        };
    }
    let is_file = !file.starts_with('/') && matches!(at, Some(Entry::File(_)));
    is_file.then(|| parts().collect::<Vec<_>>().join("/"))
}

/// Through no link, and without waiting for a pipe: the workspace is the job's.
fn text_of(workspace: &Dir, path: &str, bytes_max: u64) -> Option<String> {
    let (file, mut bytes) = (workspace.file(Path::new(&to_os_name(path))).ok()?, Vec::new());
    let length = Some(file.metadata().ok()?.len()).filter(|length| *length <= bytes_max)?;
    as_text(file, length).ok()?.read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// [`text_of`] one of many, which have so many bytes left.
pub(super) fn text_within(workspace: &Dir, path: &str, room: &mut u64) -> Option<String> {
    text_of(workspace, path, *room).inspect(|text| *room = room.saturating_sub(text.len() as u64))
}

/// What is no text is empty.
fn as_text(file: File, length: u64) -> io::Result<impl Read> {
    let (mut rest, mut begin) = (file.take(length), vec![0; length.min(BEGIN_BYTES) as usize]);
    rest.read_exact(&mut begin)?;
    // As git tells texts from others.
    if begin.contains(&0) {
        begin.clear();
        rest.set_limit(0);
    }
    Ok(io::Cursor::new(begin).chain(rest))
}
