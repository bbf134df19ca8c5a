//! Glob patterns that choose parts of a tree.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, OnceLock};

use globset::{Glob, GlobBuilder, GlobSet, GlobSetBuilder};

/// Most patterns of one list.
const PATTERNS_MAX: usize = 1_000;

/// Excludes what git keeps, of checkouts below the root too.
const NO_GIT: &str = "!**/.git";

/// Excludes modules as Python compiled them, which it does again where they are missing.
const NO_BYTECODE: &str = "!**/__pycache__";

/// CMake's log of what it tried, under names that it makes up; what cargo asked its compiler, and what
/// that wrote for another build of the same; when pnpm looked at its packages.
pub const NOTES_OF_BUILDS: [&str; 8] = [
    "!**/CMakeFiles/CMakeConfigureLog.yaml",
    "!**/CMakeFiles/CMakeError.log",
    "!**/CMakeFiles/CMakeOutput.log",
    "!**/.rustc_info.json",
    "!**/node_modules/.modules.yaml",
    "!**/node_modules/.pnpm-workspace-state*.json",
    "!**/target/{debug,release}/incremental",
    "!**/target/*/{debug,release}/incremental",
];

/// Why a list of patterns cannot be used. Always the writer's mistake.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("the pattern `{0}` is empty")]
    Empty(String),
    #[error("the pattern `{0}` leaves the workspace: write it relative to its root, without `..`")]
    Outside(String),
    #[error("the pattern `{pattern}` is not a glob: {why}")]
    Glob { pattern: String, why: String },
    #[error("{0} patterns, at most {PATTERNS_MAX} are allowed")]
    TooMany(usize),
}

/// An ordered list of globs over the paths of a tree.
///
/// Every pattern starts at the root: `*.c` chooses C files there, `**/*.c` everywhere.
/// `*` and `?` stay within a name, `**` does not. A pattern that matches a folder
/// chooses everything below it. `!` before a pattern excludes; the last pattern that
/// matches a path, or a folder above it, decides.
#[derive(Clone, Debug)]
pub struct Patterns {
    rows: Vec<Row>,
    /// One for each row, which paths and the folders above them are held against: globs that also
    /// say "all below" would need a regular expression each.
    globs: Arc<GlobSet>,
    ways: Arc<OnceLock<Ways>>,
    /// For [`Patterns::progress`].
    begins: Arc<OnceLock<Option<GlobSet>>>,
    /// The folder that paths are below, empty or ending in `/`, and what decides there.
    base: String,
    above: Option<usize>,
}

#[derive(Clone, Debug)]
struct Row {
    text: String,
    exclude: bool,
}

/// How far each pattern has come at a folder. Below two paths with the same, the same is chosen.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Progress {
    deciding: Option<usize>,
    begins: Vec<usize>,
}

/// The folders on the way to what can be chosen, each with the last pattern that it leads to.
#[derive(Clone, Debug, Default)]
struct Ways {
    globs: GlobSet,
    rows: Vec<usize>,
}

impl Ways {
    fn of(rows: &[Row]) -> Self {
        let mut ways = BTreeMap::new();
        for (at, row) in rows.iter().enumerate().filter(|(_, row)| !row.exclude) {
            let glob = normal(&row.text, &row.text).unwrap_or_default();
            for (end, _) in glob.match_indices('/') {
                let begin = &glob[..end];
                // Cut within braces it is none, and may lead anywhere.
                let way = if glob_of(begin).is_ok() { begin } else { "**" };
                ways.insert(way.to_owned(), at);
                // Within a name it is a `*`.
                if way == "**" || way.ends_with("/**") {
                    break;
                }
            }
        }
        let mut globs = GlobSetBuilder::new();
        for glob in ways.keys().filter_map(|way| glob_of(way).ok()) {
            globs.add(glob);
        }
        Self { globs: globs.build().unwrap_or_default(), rows: ways.into_values().collect() }
    }
}

impl Patterns {
    /// Reads a list of patterns.
    ///
    /// # Errors
    ///
    /// [`PatternError`] says which pattern is wrong, and how.
    pub fn parse<S: AsRef<str>>(patterns: &[S]) -> Result<Self, PatternError> {
        if patterns.len() > PATTERNS_MAX {
            return Err(PatternError::TooMany(patterns.len()));
        }
        let (mut rows, mut globs) = (Vec::new(), GlobSetBuilder::new());
        for pattern in patterns {
            let text = pattern.as_ref();
            let (exclude, glob) = match text.strip_prefix('!') {
                Some(glob) => (true, glob),
                None => (false, text),
            };
            let glob = normal(text, glob)?;
            globs.add(glob_of(&glob).map_err(|error| PatternError::Glob {
                pattern: text.to_owned(),
                why: error.kind().to_string(),
            })?);
            rows.push(Row { text: text.to_owned(), exclude });
        }
        let globs = globs.build().map_err(|error| PatternError::Glob {
            pattern: error.glob().unwrap_or_default().to_owned(),
            why: error.kind().to_string(),
        })?;
        let (globs, ways, begins) = (Arc::new(globs), Arc::default(), Arc::default());
        Ok(Self { rows, globs, ways, begins, base: String::new(), above: None })
    }

    /// Everything but what git keeps, and what Python compiled: that holds the date of its source,
    /// which is another one in each checkout.
    pub fn whole_workspace() -> Self {
        static WORKSPACE: LazyLock<Patterns> =
            LazyLock::new(|| Patterns::parse(&["**", NO_GIT, NO_BYTECODE]).expect("all are globs"));
        WORKSPACE.clone()
    }

    /// Likewise as an input: without what builds note for themselves, which is new each time.
    pub fn whole_input() -> Self {
        static INPUT: LazyLock<Patterns> = LazyLock::new(|| {
            let all = [&["**", NO_GIT, NO_BYTECODE], &NOTES_OF_BUILDS[..]].concat();
            Patterns::parse(&all).expect("all are globs")
        });
        INPUT.clone()
    }

    /// All there is.
    pub fn all() -> Self {
        static ALL: LazyLock<Patterns> =
            LazyLock::new(|| Patterns::parse(&["**"]).expect("it is a glob"));
        ALL.clone()
    }

    /// [`Patterns::parse`], where `.git` is chosen only by patterns that name it: `**` means the
    /// files of a repository, and what git notes of them differs each time.
    ///
    /// # Errors
    ///
    /// As [`Patterns::parse`].
    pub fn without_git<S: AsRef<str>>(patterns: &[S]) -> Result<Self, PatternError> {
        let names_git = |pattern: &&str| pattern.split('/').any(|name| name.ends_with(".git"));
        let (named, others): (Vec<&str>, Vec<&str>) =
            patterns.iter().map(AsRef::as_ref).partition(names_git);
        Self::parse(&[&others[..], &[NO_GIT], &named[..]].concat())
    }

    /// The same list for paths below this folder: the patterns start where they did.
    #[must_use]
    pub fn below(&self, folder: &str) -> Self {
        if folder.is_empty() {
            return self.clone();
        }
        let (above, base) = (self.deciding(folder), format!("{}{folder}/", self.base));
        Self { base, above, ..self.clone() }
    }

    /// Whether the patterns choose this path (`a/b`, no leading `/`).
    pub fn matches(&self, path: &str) -> bool {
        self.choose(self.deciding(path))
    }

    /// Whether one of them may choose something in this folder, whatever is excluded.
    pub fn lead_into(&self, folder: &str) -> bool {
        self.lead_below(folder, None)
    }

    /// Whether anything below this folder can be chosen.
    pub fn may_descend(&self, folder: &str) -> bool {
        self.lead_below(folder, self.deciding(folder))
    }

    /// The last pattern that matches the path or a folder above it.
    pub fn deciding(&self, path: &str) -> Option<usize> {
        let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        ends.fold(self.above, |above, end| self.deciding_below(above, &path[..end]))
    }

    /// What decides at the root of the paths.
    pub fn above(&self) -> Option<usize> {
        self.above
    }

    /// Which pattern decides about the path, where the one that decides `above` it is known: for those
    /// who go down a tree, which may be deep.
    pub fn deciding_below(&self, above: Option<usize>, path: &str) -> Option<usize> {
        self.deciding_in(above, path, &mut [])
    }

    /// Likewise. Marks the patterns that match, for the list of those that never did.
    pub(crate) fn deciding_in(
        &self,
        above: Option<usize>,
        path: &str,
        used: &mut [bool],
    ) -> Option<usize> {
        let rows = self.globs.matches(&*self.whole(path));
        for row in &rows {
            if let Some(used) = used.get_mut(*row) {
                *used = true;
            }
        }
        rows.last().copied().max(above)
    }

    /// Whether what is decided by this one is chosen.
    pub fn choose(&self, deciding: Option<usize>) -> bool {
        deciding.is_some_and(|row| !self.rows[row].exclude)
    }

    /// Whether anything can be chosen below a folder that is decided by this one.
    pub fn lead_below(&self, folder: &str, deciding: Option<usize>) -> bool {
        if self.choose(deciding) {
            return true;
        }
        // Only what comes after an exclusion can take it back.
        let ways = self.ways.get_or_init(|| Ways::of(&self.rows));
        let found = ways.globs.matches(&*self.whole(folder));
        found.into_iter().any(|way| Some(ways.rows[way]) > deciding)
    }

    /// For those who come to one folder by many links. None where braces have folders in them.
    pub fn progress(&self, folder: &str) -> Option<Progress> {
        let begins = self.begins.get_or_init(|| begins_of(&self.rows)).as_ref()?;
        let begins = begins.matches(&*self.whole(folder));
        Some(Progress { deciding: self.deciding(folder), begins })
    }

    /// How many patterns there are.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Chooses nothing.
    pub fn is_empty(&self) -> bool {
        self.rows.iter().all(|row| row.exclude)
    }

    fn whole<'a>(&self, path: &'a str) -> Cow<'a, str> {
        match self.base.as_str() {
            "" => Cow::Borrowed(path),
            base => Cow::Owned(format!("{base}{path}")),
        }
    }

    /// The choosing patterns that are not marked, as written.
    pub(crate) fn unmarked(&self, used: &[bool]) -> Vec<String> {
        (0..self.rows.len())
            .filter(|&row| !used[row] && !self.rows[row].exclude)
            .map(|row| self.rows[row].text.clone())
            .collect()
    }
}

/// Each pattern up to each of its names.
fn begins_of(rows: &[Row]) -> Option<GlobSet> {
    let (mut begins, mut globs) = (BTreeSet::new(), GlobSetBuilder::new());
    for row in rows {
        let glob = normal(&row.text, &row.text[usize::from(row.exclude)..]).ok()?;
        begins.extend(glob.match_indices('/').map(|(end, _)| glob[..end].to_owned()));
        begins.insert(glob);
    }
    for begin in begins {
        globs.add(glob_of(&begin).ok()?);
    }
    globs.build().ok()
}

fn glob_of(text: &str) -> Result<Glob, globset::Error> {
    GlobBuilder::new(text).literal_separator(true).empty_alternates(true).build()
}

/// `./src/`, `src/**` and `src` say the same.
fn normal(text: &str, glob: &str) -> Result<String, PatternError> {
    let mut glob = glob.trim();
    while let Some(rest) = glob.strip_prefix("./") {
        glob = rest;
    }
    if glob.starts_with('/') || glob.split('/').any(|part| part == "..") {
        return Err(PatternError::Outside(text.to_owned()));
    }
    let glob = glob.trim_end_matches('/');
    let glob = match glob.strip_suffix("/**") {
        Some(folder) if !folder.is_empty() => folder,
        _ => glob,
    };
    match glob {
        "" => Err(PatternError::Empty(text.to_owned())),
        "." => Ok("**".to_owned()),
        _ => Ok(glob.to_owned()),
    }
}
