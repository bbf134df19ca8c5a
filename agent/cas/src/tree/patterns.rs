//! Glob patterns that select parts of a tree.
//!
//! `.git` is visible to a cached step, and is part of the step's cache key, only if a pattern names
//! `.git` explicitly. `**` does not match `.git`. Git's index contains timestamps, so a step that
//! needs cache hits has to exclude the index: `['.git', '!.git/index']`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, OnceLock};

use globset::{Glob, GlobBuilder, GlobSet, GlobSetBuilder};

use super::braces;

/// Most patterns of one list, and most globs that they stand for.
const PATTERNS_MAX: usize = 1_000;
const GLOBS_MAX: usize = 4 * PATTERNS_MAX;

/// Most bytes of those that choose, each counted once for each of its names: so many [`Ways`] it has.
const WAYS_BYTES_MAX: usize = 4 << 20;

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
    #[error("pattern `{0}` is empty")]
    Empty(String),
    #[error(
        "pattern `{0}` points outside the workspace; use a path relative to the workspace root, \
         without `..`"
    )]
    Outside(String),
    #[error("invalid glob pattern `{pattern}`: {why}")]
    Glob { pattern: String, why: String },
    #[error("too many patterns: found {0}, the limit is {PATTERNS_MAX}")]
    TooMany(usize),
    #[error(
        "pattern `{0}` makes the expanded pattern list too large; use `*` or name a directory \
         instead"
    )]
    TooMuch(String),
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
    /// As it was written. Rows that follow one another may have the same.
    text: String,
    glob: String,
    exclude: bool,
    /// It means folders alone: no file or link of that name, as in `.gitignore`.
    spares_files: bool,
}

impl Row {
    /// `glob`: without a `!`.
    fn of(text: &str, glob: &str) -> Result<Self, PatternError> {
        let (glob, exclude) = (normal(text, glob)?, text.starts_with('!'));
        Ok(Self { text: text.to_owned(), glob, exclude, spares_files: false })
    }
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
    /// None where they are too many: then each folder may be one.
    globs: Option<GlobSet>,
    rows: Vec<usize>,
}

impl Ways {
    fn of(rows: &[Row]) -> Self {
        let mut ways = BTreeMap::new();
        for (at, row) in rows.iter().enumerate().filter(|(_, row)| !row.exclude) {
            let glob = &row.glob;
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
        Self { globs: globs.build().ok(), rows: ways.into_values().collect() }
    }
}

impl Patterns {
    /// Reads a list of patterns.
    ///
    /// # Errors
    ///
    /// [`PatternError`] says which pattern is wrong, and how.
    pub fn parse<S: AsRef<str>>(patterns: &[S]) -> Result<Self, PatternError> {
        Self::read(patterns, |text, glob| Ok(vec![Row::of(text, glob)?]))
    }

    /// `rows_of` gets each as it is written, and without its `!`.
    fn read<S: AsRef<str>>(
        patterns: &[S],
        rows_of: fn(&str, &str) -> Result<Vec<Row>, PatternError>,
    ) -> Result<Self, PatternError> {
        if patterns.len() > PATTERNS_MAX {
            return Err(PatternError::TooMany(patterns.len()));
        }
        let (mut rows, mut globs, mut bytes) = (Vec::new(), GlobSetBuilder::new(), 0);
        for text in patterns.iter().map(AsRef::as_ref) {
            for row in rows_of(text, text.strip_prefix('!').unwrap_or(text))? {
                bytes += row.glob.len() * if row.exclude { 1 } else { row.glob.split('/').count() };
                if rows.len() >= GLOBS_MAX || bytes > WAYS_BYTES_MAX {
                    return Err(PatternError::TooMuch(text.to_owned()));
                }
                globs.add(glob_of(&row.glob).map_err(|error| PatternError::Glob {
                    pattern: text.to_owned(),
                    why: error.kind().to_string(),
                })?);
                rows.push(row);
            }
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

    /// [`Patterns::parse`] of a step's `inputs` or `outputs`, which leave out nothing that their writer may have meant.
    /// But `.git` is chosen only by patterns that name it: `**` means the
    /// files of a repository, and what git notes of them differs each time.
    ///
    /// # Errors
    ///
    /// As [`Patterns::parse`].
    pub fn declared<S: AsRef<str>>(patterns: &[S]) -> Result<Self, PatternError> {
        let names_git = |pattern: &&str| pattern.split('/').any(|name| name.ends_with(".git"));
        let (named, others): (Vec<&str>, Vec<&str>) =
            patterns.iter().map(AsRef::as_ref).partition(names_git);
        Self::read(&[&others[..], &[NO_GIT], &named[..]].concat(), as_declared)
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

    /// The same for [`Patterns::declared`], where it matters whether this is a file (or link) and no folder.
    pub fn matches_as(&self, path: &str, is_file: bool) -> bool {
        let above = path.rsplit_once('/').map_or(self.above, |(folder, _)| self.deciding(folder));
        self.choose(self.deciding_in(above, (path, is_file), &mut []))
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
        self.deciding_in(above, (path, false), &mut [])
    }

    /// Likewise, see [`Patterns::matches_as`]. Marks the patterns that match, for the list of those that never did.
    pub fn deciding_in(
        &self,
        above: Option<usize>,
        (path, is_file): (&str, bool),
        used: &mut [bool],
    ) -> Option<usize> {
        let rows = self.globs.matches(&*self.whole(path));
        for row in &rows {
            if let Some(used) = used.get_mut(*row) {
                *used = true;
            }
        }
        rows.into_iter().rfind(|row| !(is_file && self.rows[*row].spares_files)).max(above)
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
        let Some(globs) = &ways.globs else { return true };
        let found = globs.matches(&*self.whole(folder));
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
        let rows = Vec::from_iter(self.rows.iter().zip(used));
        rows.chunk_by(|one, next| one.0.text == next.0.text)
            .filter(|same| same.iter().all(|(row, used)| !**used && !row.exclude))
            .map(|same| same[0].0.text.clone())
            .collect()
    }
}

/// Each pattern up to each of its names.
fn begins_of(rows: &[Row]) -> Option<GlobSet> {
    let (mut begins, mut globs) = (BTreeSet::new(), GlobSetBuilder::new());
    for Row { glob, .. } in rows {
        begins.extend(glob.match_indices('/').map(|(end, _)| glob[..end].to_owned()));
        begins.insert(glob.clone());
    }
    for begin in begins {
        globs.add(glob_of(&begin).ok()?);
    }
    globs.build().ok()
}

fn glob_of(text: &str) -> Result<Glob, globset::Error> {
    // To globset, `[!a]` is a `/` too.
    let mut glob = text.to_owned();
    for (at, _) in text.rmatch_indices('[').filter(|(at, _)| !text[..*at].ends_with(['\\', '['])) {
        if text[at + 1..].strip_prefix(['!', '^']).is_some_and(|it| !it.starts_with([']', '-'])) {
            glob.insert(at + 2, '/');
        }
    }
    GlobBuilder::new(&glob).literal_separator(true).empty_alternates(true).build()
}

/// A file that a step does not see is a test that does not fail.
fn as_declared(text: &str, glob: &str) -> Result<Vec<Row>, PatternError> {
    let mut all = Vec::new();
    for one in braces::expand(glob.trim()).ok_or_else(|| PatternError::TooMuch(text.to_owned()))? {
        let mut row = Row::of(text, &one)?;
        row.spares_files = row.exclude && (one.ends_with('/') || one.ends_with("/**"));
        // Folders are called `[id]`.
        let glob = row.glob.replace(r"\[", "[").replace('[', r"\[");
        if glob != row.glob && glob_of(&glob).is_ok() {
            all.push(Row { glob, ..row.clone() });
        }
        all.push(row);
    }
    Ok(all)
}

/// `./src/`, `src/**` and `src` say the same.
fn normal(text: &str, glob: &str) -> Result<String, PatternError> {
    let glob = glob.trim();
    if glob.starts_with('/') || glob.split('/').any(|part| part == "..") {
        return Err(PatternError::Outside(text.to_owned()));
    }
    if glob.is_empty() {
        return Err(PatternError::Empty(text.to_owned()));
    }
    let mut parts = Vec::from_iter(glob.split('/').filter(|part| !part.is_empty() && *part != "."));
    while parts.pop_if(|last| *last == "**").is_some() {}
    Ok(if parts.is_empty() { "**".to_owned() } else { parts.join("/") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_step_declares_leaves_out_nothing_that_was_meant() {
        for (patterns, chosen, others) in [
            ("t !t/data*/**", "t/data.py", "t/data/a t/data2/b/c"),
            ("d !d/*/", "d/f", "d/s/f"),
            (". !**/out/** !app/[id]", "a/out", "out/a app/[id]/a"),
            ("app/[id]/*.ts", "app/[id]/a.ts app/i/a.ts", "app/x/a.ts"),
            ("{a/,./b} d//s/. e/{.,s}/*.c", "a/f b/f d/s/f e/f.c e/s/f.c", "d/f"),
            ("d/{**,x}/{1..3}", "d/2 d/a/b/3", "d/4"),
            ("d !d/*[!a]*.js", "d/s/b.js d/a.js", "d/b.js"),
        ] {
            let parsed = Patterns::declared(&Vec::from_iter(patterns.split(' '))).unwrap();
            chosen
                .split(' ')
                .for_each(|path| assert!(parsed.matches_as(path, true), "{patterns}: {path}"));
            others
                .split(' ')
                .for_each(|path| assert!(!parsed.matches_as(path, true), "{patterns}: {path}"));
        }
        assert!(matches!(Patterns::parse(&["a/".repeat(2_000)]), Err(PatternError::TooMuch(_))));
        assert!(matches!(Patterns::declared(&["{a,..}/b"]), Err(PatternError::Outside(_))));
        assert!(matches!(Patterns::declared(&["{1..999}"; 5]), Err(PatternError::TooMuch(_))));
    }

    #[test]
    fn a_pattern_has_chosen_something_where_one_of_its_alternatives_has() {
        let patterns = Patterns::declared(&["{a,b}", "{c,d}"]).unwrap();
        let mut used = vec![false; patterns.len()];
        patterns.deciding_in(None, ("b", true), &mut used);
        assert_eq!(patterns.unmarked(&used), ["{c,d}"]);
    }
}
