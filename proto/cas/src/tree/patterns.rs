//! Glob patterns that select parts of a tree.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, OnceLock};

use globset::{Glob, GlobBuilder, GlobSet, GlobSetBuilder};

use super::brace_expansion;

/// Maximum number of patterns in a list, and of globs after brace expansion.
const PATTERNS_MAX: usize = 1_000;
const GLOBS_MAX: usize = 4 * PATTERNS_MAX;

/// Limit on the total size of the include globs. Each glob counts once per path component, because
/// [`DirectoryPrefixes`] stores that many prefixes.
const PREFIX_BYTES_MAX: usize = 4 << 20;

/// Excludes `.git` at any depth.
const NO_GIT: &str = "!**/.git";

/// Excludes Python's bytecode caches, which Python regenerates when they are missing.
const NO_BYTECODE: &str = "!**/__pycache__";

/// An error in a user's pattern list.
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
/// Every pattern is anchored at the root: `*.c` selects C files in the root, and `**/*.c` selects
/// them everywhere. `*` and `?` do not match `/`, but `**` does. A pattern that matches a directory
/// selects everything below it. A leading `!` excludes.
///
/// A path's *deciding pattern* is the last pattern that matches the path or one of its ancestors.
/// That pattern determines whether the path is selected.
#[derive(Clone, Debug)]
pub struct Patterns {
    rows: Vec<Row>,
    /// One glob per row, matched against a path and each of its ancestors. Making each glob match
    /// its descendants too would require a regular expression per glob.
    globs: Arc<GlobSet>,
    directory_prefixes: Arc<OnceLock<DirectoryPrefixes>>,
    /// The prefixes of all globs, built on demand for [`Patterns::progress`].
    begins: Arc<OnceLock<Option<GlobSet>>>,
    /// The base directory that paths are relative to (empty or ending in `/`), and the index of the
    /// last pattern that matches that directory or one of its ancestors.
    base: String,
    above: Option<usize>,
}

#[derive(Clone, Debug)]
struct Row {
    glob: String,
    exclude: bool,
    /// Whether the pattern matches only directories, like a trailing `/` in `.gitignore`.
    is_directory_only: bool,
}

impl Row {
    /// `glob` is the pattern without its leading `!`.
    fn of(text: &str, glob: &str) -> Result<Self, PatternError> {
        let (glob, exclude) = (normalize(text, glob)?, text.starts_with('!'));
        Ok(Self { glob, exclude, is_directory_only: false })
    }
}

/// The match state of all patterns at a directory. Two directories with the same state have the
/// same selection below them.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Progress {
    deciding: Option<usize>,
    begins: Vec<usize>,
}

/// Globs for the directories that may contain selected paths: the pattern `a/*/c` yields `a` and
/// `a/*`. `rows` holds, for each glob, the index of the last pattern that starts with that glob.
#[derive(Clone, Debug, Default)]
struct DirectoryPrefixes {
    /// `None` if the glob set is too large to build. Every directory must then be searched.
    globs: Option<GlobSet>,
    rows: Vec<usize>,
}

impl DirectoryPrefixes {
    fn of(rows: &[Row]) -> Self {
        let mut ways = BTreeMap::new();
        for (at, row) in rows.iter().enumerate().filter(|(_, row)| !row.exclude) {
            let glob = &row.glob;
            for (end, _) in glob.match_indices('/') {
                let begin = &glob[..end];
                // A prefix that ends inside braces is not a valid glob, so assume that it matches
                // any directory.
                let way = if glob_of(begin).is_ok() { begin } else { "**" };
                ways.insert(way.to_owned(), at);
                // Stop at a `**` component, which already matches every deeper directory. A `**`
                // within a name acts like `*`, so it does not end the loop.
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
    /// Parses a list of patterns.
    ///
    /// # Errors
    ///
    /// [`PatternError`], which identifies the invalid pattern.
    pub fn parse<S: AsRef<str>>(patterns: &[S]) -> Result<Self, PatternError> {
        Self::read(patterns, |text, glob| Ok(vec![Row::of(text, glob)?]))
    }

    /// `rows_of` receives each pattern both in its original form and without its leading `!`.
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
                if rows.len() >= GLOBS_MAX || bytes > PREFIX_BYTES_MAX {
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
        Ok(Self { rows, globs, directory_prefixes: ways, begins, base: String::new(), above: None })
    }

    /// Selects everything except `.git` and Python bytecode. Bytecode embeds its source's
    /// modification time, which differs in every checkout.
    pub fn whole_workspace() -> Self {
        static WORKSPACE: LazyLock<Patterns> =
            LazyLock::new(|| Patterns::parse(&["**", NO_GIT, NO_BYTECODE]).expect("all are globs"));
        WORKSPACE.clone()
    }

    /// Selects everything.
    pub fn all() -> Self {
        static ALL: LazyLock<Patterns> =
            LazyLock::new(|| Patterns::parse(&["**"]).expect("it is a glob"));
        ALL.clone()
    }

    /// Parses a step's `inputs` or `outputs`. An ambiguous pattern is read broadly, so that no path
    /// that the author may have meant is omitted.
    ///
    /// `.git` is selected only by patterns that name it, because Git's metadata differs in every
    /// checkout.
    ///
    /// # Errors
    ///
    /// Same as [`Patterns::parse`].
    pub fn declared<S: AsRef<str>>(patterns: &[S]) -> Result<Self, PatternError> {
        let names_git = |pattern: &&str| pattern.split('/').any(|name| name.ends_with(".git"));
        let (named, others): (Vec<&str>, Vec<&str>) =
            patterns.iter().map(AsRef::as_ref).partition(names_git);
        Self::read(&[&others[..], &[NO_GIT], &named[..]].concat(), as_declared)
    }

    /// Returns the same patterns for matching paths relative to a subdirectory. The patterns stay
    /// anchored at the original root.
    #[must_use]
    pub fn below(&self, folder: &str) -> Self {
        if folder.is_empty() {
            return self.clone();
        }
        let (above, base) = (self.deciding(folder), format!("{}{folder}/", self.base));
        Self { base, above, ..self.clone() }
    }

    /// Whether the patterns select `path` (such as `a/b`, without a leading `/`).
    pub fn matches(&self, path: &str) -> bool {
        self.is_selected(self.deciding(path))
    }

    /// Like [`Patterns::matches`], but honours the directory-only patterns of
    /// [`Patterns::declared`]. `is_file` is true for a file or symbolic link.
    pub fn matches_as(&self, path: &str, is_file: bool) -> bool {
        let above = path.rsplit_once('/').map_or(self.above, |(folder, _)| self.deciding(folder));
        self.is_selected(self.deciding_in(above, (path, is_file)))
    }

    /// Whether any include pattern may match inside this directory, ignoring exclusions.
    pub fn may_match_inside(&self, folder: &str) -> bool {
        self.may_select_below(folder, None)
    }

    /// Whether any path below this directory can be selected.
    pub fn may_descend(&self, folder: &str) -> bool {
        self.may_select_below(folder, self.deciding(folder))
    }

    /// Returns the index of the last pattern that matches `path` or one of its ancestors.
    pub fn deciding(&self, path: &str) -> Option<usize> {
        let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        ends.fold(self.above, |above, end| self.deciding_below(above, &path[..end]))
    }

    /// Returns the index of the last pattern that matches the base directory or one of its
    /// ancestors.
    pub fn above(&self) -> Option<usize> {
        self.above
    }

    /// Like [`Patterns::deciding`], given the result for the parent directory in `above`. This
    /// avoids rematching every ancestor during a deep tree walk.
    pub fn deciding_below(&self, above: Option<usize>, path: &str) -> Option<usize> {
        self.deciding_in(above, (path, false))
    }

    /// Like [`Patterns::deciding_below`], but honours directory-only patterns.
    pub fn deciding_in(
        &self,
        above: Option<usize>,
        (path, is_file): (&str, bool),
    ) -> Option<usize> {
        let rows = self.globs.matches(&*self.full_path(path));
        rows.into_iter().rfind(|row| !(is_file && self.rows[*row].is_directory_only)).max(above)
    }

    /// Whether a path is selected, given the index of its last matching pattern from
    /// [`Patterns::deciding`].
    pub fn is_selected(&self, deciding: Option<usize>) -> bool {
        deciding.is_some_and(|row| !self.rows[row].exclude)
    }

    /// Whether any path below `folder` can be selected. `deciding` is the result of
    /// [`Patterns::deciding`] for `folder`.
    pub fn may_select_below(&self, folder: &str, deciding: Option<usize>) -> bool {
        if self.is_selected(deciding) {
            return true;
        }
        // The directory itself is not selected. A path below it can be selected only by a pattern
        // that comes after `deciding`.
        let ways = self.directory_prefixes.get_or_init(|| DirectoryPrefixes::of(&self.rows));
        let Some(globs) = &ways.globs else { return true };
        let found = globs.matches(&*self.full_path(folder));
        found.into_iter().any(|way| Some(ways.rows[way]) > deciding)
    }

    /// Returns the match state at a directory, for walks that reach one directory through many
    /// symbolic links. Returns `None` if a pattern has a `/` inside braces.
    pub fn progress(&self, folder: &str) -> Option<Progress> {
        let begins = self.begins.get_or_init(|| prefix_globs(&self.rows)).as_ref()?;
        let begins = begins.matches(&*self.full_path(folder));
        Some(Progress { deciding: self.deciding(folder), begins })
    }

    /// Whether the list has no include pattern, and therefore selects nothing.
    pub fn is_empty(&self) -> bool {
        self.rows.iter().all(|row| row.exclude)
    }

    fn full_path<'a>(&self, path: &'a str) -> Cow<'a, str> {
        match self.base.as_str() {
            "" => Cow::Borrowed(path),
            base => Cow::Owned(format!("{base}{path}")),
        }
    }
}

/// Builds a glob set of every pattern's prefixes, ending at each path component.
fn prefix_globs(rows: &[Row]) -> Option<GlobSet> {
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
    // In globset, a negated class such as `[!a]` also matches `/`, so exclude `/` explicitly.
    let mut glob = text.to_owned();
    for (at, _) in text.rmatch_indices('[').filter(|(at, _)| !text[..*at].ends_with(['\\', '['])) {
        if text[at + 1..].strip_prefix(['!', '^']).is_some_and(|it| !it.starts_with([']', '-'])) {
            glob.insert(at + 2, '/');
        }
    }
    GlobBuilder::new(&glob).literal_separator(true).empty_alternates(true).build()
}

/// Expands one declared pattern into rows. Ambiguous patterns are read broadly, because an omitted
/// input could hide a failing test.
fn as_declared(text: &str, glob: &str) -> Result<Vec<Row>, PatternError> {
    let mut all = Vec::new();
    for one in brace_expansion::expand(glob.trim())
        .ok_or_else(|| PatternError::TooMuch(text.to_owned()))?
    {
        let mut row = Row::of(text, &one)?;
        row.is_directory_only = row.exclude && (one.ends_with('/') || one.ends_with("/**"));
        // Also match brackets literally, because some projects have directories named like `[id]`.
        let glob = row.glob.replace(r"\[", "[").replace('[', r"\[");
        if glob != row.glob && glob_of(&glob).is_ok() {
            all.push(Row { glob, ..row.clone() });
        }
        all.push(row);
    }
    Ok(all)
}

/// Normalizes a glob, so that `./src/`, `src/**` and `src` are equivalent.
fn normalize(text: &str, glob: &str) -> Result<String, PatternError> {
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
    fn declared_patterns_are_interpreted_broadly() {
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
}
