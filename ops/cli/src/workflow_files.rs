//! Finds and reads workflow files, and determines the source directory that a workflow runs on.
//!
//! The *overlay* is the file `.steading/overlay.yml`. It adds settings such as step caching to
//! workflows, with one section per workflow file.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use steading_model::limits::PIPELINE_BYTES_MAX;
use steading_workflow::job::import_spec::{OVERLAY_FILE, WORKFLOW_DIRECTORIES};
use steading_workflow::{
    CalledWorkflows, Diagnostic, LOCK_FILE, Pipeline, calls, check_overlay, did_you_mean, is_event,
    is_yaml, parse_local_only,
};

/// File stems that select the default workflow in a directory with several workflows, in order of
/// preference.
const DEFAULT_WORKFLOW_STEMS: [&str; 2] = ["main", "ci"];

/// A workflow file and its source directory.
#[derive(Debug, PartialEq, Eq)]
pub struct WorkflowFile {
    /// The canonical path of the file.
    pub file: PathBuf,
    /// The name used in messages and in `github.workflow_ref`. It is relative to `source` if the
    /// file is inside that directory.
    pub name: String,
    /// The path used in diagnostics. It is relative to the working directory if the file is inside
    /// that directory, so that editors can open it.
    pub display_path: String,
    /// The absolute path of the source directory.
    pub source: PathBuf,
}

/// A failure to find or read a workflow. All variants are reported as usage errors.
#[derive(Debug, thiserror::Error)]
pub enum FindError {
    #[error(
        "no workflow found in `{}`\n  \
         hint: pass a workflow file, or create one in .steading/pipelines or .github/workflows", .0.display()
    )]
    None(PathBuf),
    #[error("multiple workflows found in `{}`: {}\n  \
         hint: pass one of them as an argument", folder.display(), names.join(", "))]
    Several { folder: PathBuf, names: Vec<String> },
    #[error("`{}` not found\n  \
         hint: omit the file to use the workflows in .steading/pipelines or .github/workflows", .0.display())]
    NotThere(PathBuf),
    #[error("workflow `{name}` not found\n  hint: {hint}")]
    Misspelt { name: String, hint: String },
    #[error("cannot read `{}`", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("the source `{}` is not a directory", .0.display())]
    Source(PathBuf),
    #[error(
        "{}:1:1: the workflow is too large: {bytes} bytes, limit {PIPELINE_BYTES_MAX}\n  \
         hint: move long scripts into separate files in the repository", path.display()
    )]
    TooLarge { path: PathBuf, bytes: u64 },
    #[error("`{}` is not a regular file\n  \
         hint: a workflow cannot be read from a pipe or a device; save it to a file", .0.display())]
    NoFile(PathBuf),
    #[error("{0}")]
    Fetch(String),
}

/// Finds the workflow to run.
///
/// `named` is a file, a directory or a workflow's name. Without `named`, the search starts in the
/// working directory `here` and continues up to the repository root. In a directory with several
/// workflows, `main.yml` is chosen first and `ci.yml` second.
///
/// # Errors
///
/// [`FindError`] if no workflow is found or the choice is ambiguous.
pub fn pipeline(
    named: Option<&Path>,
    source: Option<&Path>,
    here: &Path,
) -> Result<WorkflowFile, FindError> {
    let file = match named {
        None => search_upwards(here)?,
        Some(named) => {
            let path = here.join(named);
            match std::fs::metadata(&path) {
                Ok(meta) if meta.is_dir() => {
                    // A name such as `docs` can be both a directory without workflows and the name
                    // of a workflow.
                    default_workflow_in(&path)?
                        .or_else(|| by_name(named, here))
                        .ok_or(FindError::None(path))?
                }
                Ok(meta) if meta.is_file() => path,
                Ok(_) => return Err(FindError::NoFile(path)),
                Err(source) => by_name(named, here).ok_or_else(|| {
                    misspelt(named, here).unwrap_or_else(|| failed(&path, source))
                })?,
            }
        }
    };
    let file = canonical(&file)?;
    let source = match source {
        Some(source) => {
            let source = here.join(source);
            if !source.is_dir() {
                return Err(FindError::Source(source));
            }
            canonical(&source)?
        }
        None => default_source_dir(&file),
    };
    let name = file.strip_prefix(&source).unwrap_or(&file).to_string_lossy().into_owned();
    let shown = canonical(here)?;
    let shown = file.strip_prefix(shown).unwrap_or(&file).to_string_lossy().into_owned();
    Ok(WorkflowFile { file, name, display_path: shown, source })
}

/// Lists all files in the standard workflow directories under `folder`.
///
/// # Errors
///
/// [`FindError::Read`] if a directory exists but cannot be listed.
pub fn all(folder: &Path) -> Result<Vec<PathBuf>, FindError> {
    let mut files = Vec::new();
    for pipelines in WORKFLOW_DIRECTORIES {
        files.extend(yaml_files(&folder.join(pipelines))?);
    }
    Ok(files)
}

/// Reads a workflow file of at most `PIPELINE_BYTES_MAX` bytes.
///
/// # Errors
///
/// [`FindError`] if the file is unreadable, too large or not a regular file.
pub fn read(path: &Path) -> Result<Vec<u8>, FindError> {
    let failed = |source| failed(path, source);
    // Check the file type first, because opening a pipe could block forever.
    let meta = std::fs::metadata(path).map_err(failed)?;
    if !meta.is_file() {
        return Err(FindError::NoFile(path.to_owned()));
    }
    let file = std::fs::File::open(path).map_err(failed)?;
    let mut bytes = Vec::new();
    let bound = PIPELINE_BYTES_MAX as u64;
    file.take(bound + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > bound {
        let bytes = meta.len().max(bound + 1);
        return Err(FindError::TooLarge { path: path.to_owned(), bytes });
    }
    Ok(bytes)
}

/// Returns a warning for each section of `.steading/overlay.yml` whose workflow neither exists in
/// `source` nor is called by a workflow in `source`.
///
/// # Errors
///
/// Returns diagnostics if the file is not a YAML mapping.
pub fn check_sections(source: &Path, overlay: &[u8]) -> Result<Vec<Diagnostic>, Vec<Diagnostic>> {
    check_sections_with(source, overlay, BTreeSet::new())
}

/// Like [`check_sections`]. `known` holds workflows that are already known to be called.
fn check_sections_with(
    source: &Path,
    overlay: &[u8],
    mut known: BTreeSet<String>,
) -> Result<Vec<Diagnostic>, Vec<Diagnostic>> {
    let name = |file: &PathBuf| file.strip_prefix(source).unwrap_or(file).display().to_string();
    let files = all(source).unwrap_or_default();
    known.extend(files.iter().map(name));
    let check = |known: &BTreeSet<String>| {
        let known = Vec::from_iter(known.iter().cloned());
        check_overlay(overlay, &known, &|name| source.join(name).is_file())
    };
    // Read the other workflows only if some section matches none of the known workflows.
    if check(&known)?.is_empty() {
        return Ok(Vec::new());
    }
    for file in &files {
        let called = calls(&name(file), &read(file).unwrap_or_default());
        known.extend(called.into_iter().filter(|called| !is_yaml(called)));
    }
    check(&known)
}

/// Adds the warnings from [`check_sections`] to a parsed workflow.
///
/// They go first, because only the first few warnings are shown. A misnamed section would otherwise
/// disable step caching unnoticed.
pub fn add_overlay_warnings(
    parsed: Option<&mut steading_workflow::Parsed>,
    source: &Path,
    overlay: Option<&[u8]>,
) {
    if let Some((parsed, overlay)) = parsed.zip(overlay) {
        let called = parsed.pipeline.all_jobs().into_iter().filter_map(|job| job.call.as_ref());
        let called = called.map(|call| call.pipeline.file.clone()).collect();
        let warnings = check_sections_with(source, overlay, called).unwrap_or_default();
        parsed.warnings.splice(..0, warnings);
    }
}

/// Reads `.steading/overlay.yml` from the source directory, if the file exists.
///
/// # Errors
///
/// As for [`read`].
pub fn overlay(source: &Path) -> Result<Option<Vec<u8>>, FindError> {
    let path = source.join(OVERLAY_FILE);
    if path.with_extension("yaml").exists() {
        static WARNED: std::sync::Once = std::sync::Once::new();
        WARNED.call_once(|| {
            eprintln!("warning: `overlay.yaml` is ignored; rename it to `{OVERLAY_FILE}`")
        });
    }
    if path.exists() { read(&path).map(Some) } else { Ok(None) }
}

/// Fetches the text of a reusable workflow from another repository. Returns `None` to skip the
/// workflow.
pub type Fetch<'a> = dyn Fn(&str) -> Option<Result<String, String>> + 'a;

/// Collects the texts of all reusable workflows that a workflow calls, directly or indirectly.
///
/// Workflows from other repositories are loaded with `fetch`. Missing files are skipped, because
/// the parser reports them at the call site.
///
/// # Errors
///
/// As for [`read`], and [`FindError::Fetch`].
pub fn called(
    found: &WorkflowFile,
    pipeline: &[u8],
    fetch: &Fetch<'_>,
) -> Result<CalledWorkflows, FindError> {
    steading_workflow::gather_called_workflows(&found.name, pipeline, &mut |name| {
        if name.contains('@') {
            return fetch(name).transpose().map_err(FindError::Fetch);
        }
        // Reject symlinks that point outside the source directory, which could expose private
        // files.
        let path = found.source.join(name).canonicalize().ok().filter(|path| path.is_file());
        let path = path.filter(|path| path.starts_with(&found.source) || name == LOCK_FILE);
        path.map(|path| Ok(String::from_utf8_lossy(&read(&path)?).into_owned())).transpose()
    })
}

/// Whether `folder` is a standard workflow directory, in which every YAML file counts as a
/// workflow.
pub fn is_workflow_dir(folder: &Path) -> bool {
    WORKFLOW_DIRECTORIES.iter().any(|pipelines| folder.ends_with(pipelines))
}

/// Parses all workflows that are visible from `here`, and skips the invalid ones.
pub fn parsed(here: &Path) -> impl Iterator<Item = (WorkflowFile, Pipeline)> {
    visible_workflows(here).filter_map(|file| parse(&file, here))
}

/// Returns the first invalid workflow whose text satisfies `predicate`.
pub fn find_invalid(here: &Path, predicate: impl Fn(&str) -> bool) -> Option<PathBuf> {
    let predicate = |text: Vec<u8>| predicate(&String::from_utf8_lossy(&text));
    visible_workflows(here)
        .find(|file| read(file).is_ok_and(predicate) && parse(file, here).is_none())
}

/// Parses a workflow file. Returns `None` if the file is unreadable or invalid.
pub fn parse(file: &Path, here: &Path) -> Option<(WorkflowFile, Pipeline)> {
    let found = pipeline(Some(file), None, here).ok()?;
    let text = read(file).ok()?;
    let called = called(&found, &text, &|_| None).ok()?;
    let pipeline = parse_local_only(&found.name, &text, None, &called).ok()?.pipeline;
    Some((found, pipeline))
}

/// The root of the Git repository that contains `path`.
pub fn repository_root(path: &Path) -> Option<&Path> {
    path.ancestors().find(|folder| folder.join(".git").exists())
}

/// Iterates over `here` and its ancestors, up to the repository root.
pub fn ancestors_in_repository(here: &Path) -> impl Iterator<Item = &Path> {
    let top = repository_root(here).unwrap_or(here);
    here.ancestors().take_while(move |folder| folder.starts_with(top))
}

/// Finds a workflow in the standard directories by its file name, with or without the extension.
fn by_name(name: &Path, here: &Path) -> Option<PathBuf> {
    visible_workflows(here)
        .find(|file| [file.file_name(), file.file_stem()].contains(&Some(name.as_os_str())))
}

/// Builds an error with a hint if `name` resembles a workflow's name or is a plain word. The hint
/// also detects names of jobs and events.
fn misspelt(name: &Path, here: &Path) -> Option<FindError> {
    let stems =
        visible_workflows(here).filter_map(|file| Some(file.file_stem()?.to_str()?.to_owned()));
    let stems = Vec::from_iter(stems);
    let is_word = name.file_stem() == Some(name.as_os_str()) && !stems.is_empty();
    let all = || is_word.then(|| format!("available workflows: {}", stems.join(", ")));
    let word = name.to_str()?;
    let is_job = is_word && parsed(here).any(|(_, it)| it.jobs.iter().any(|job| job.key == word));
    let hint = match is_job {
        true => format!("`{word}` is a job; run it with `stead run --job {word}`"),
        false if is_event(word) => {
            format!("`{word}` is an event; simulate it with `stead run --event {word}`")
        }
        false => did_you_mean(name.with_extension("").to_str()?, &stems).or_else(all)?,
    };
    Some(FindError::Misspelt { name: name.display().to_string(), hint })
}

/// Lists the files in the standard workflow directories of `here` and its ancestors, up to the
/// repository root.
fn visible_workflows(here: &Path) -> impl Iterator<Item = PathBuf> {
    let folders = ancestors_in_repository(here)
        .flat_map(|folder| WORKFLOW_DIRECTORIES.map(|pipelines| folder.join(pipelines)));
    folders.flat_map(|folder| yaml_files(&folder).unwrap_or_default())
}

fn search_upwards(here: &Path) -> Result<PathBuf, FindError> {
    for folder in ancestors_in_repository(here) {
        if let Some(file) = default_workflow_in(folder)? {
            return Ok(file);
        }
    }
    Err(FindError::None(here.to_owned()))
}

fn default_workflow_in(folder: &Path) -> Result<Option<PathBuf>, FindError> {
    // `folder` may itself be a workflow directory.
    let itself = is_workflow_dir(folder).then_some("");
    for pipelines in itself.into_iter().chain(WORKFLOW_DIRECTORIES) {
        let files = yaml_files(&folder.join(pipelines))?;
        if let [file] = files.as_slice() {
            return Ok(Some(file.clone()));
        }
        let preferred = DEFAULT_WORKFLOW_STEMS.iter().find_map(|stem| {
            files.iter().find(|file| file.file_stem().is_some_and(|name| name == *stem))
        });
        if let Some(file) = preferred {
            return Ok(Some(file.clone()));
        }
        if !files.is_empty() {
            let names = files
                .iter()
                .map(|file| file.strip_prefix(folder).unwrap_or(file).display().to_string())
                .collect();
            return Err(FindError::Several { folder: folder.to_owned(), names });
        }
    }
    Ok(None)
}

/// Lists the YAML files in `folder`, sorted by name. Returns an empty list if the directory does
/// not exist.
///
/// # Errors
///
/// [`FindError::Read`] if the directory cannot be listed.
pub fn yaml_files(folder: &Path) -> Result<Vec<PathBuf>, FindError> {
    let failed = |source| FindError::Read { path: folder.to_owned(), source };
    let entries = match std::fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        Err(error) => return Err(failed(error)),
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.map_err(failed)?.path();
        let yaml = path.extension().is_some_and(|end| end == "yml" || end == "yaml");
        if yaml && path.is_file() {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// The default source directory for a workflow file.
///
/// For `DIR/.github/workflows/ci.yml` this is `DIR`, and likewise for the other
/// [`WORKFLOW_DIRECTORIES`]. For any other file this is the repository root, or the file's own
/// directory if there is no repository.
fn default_source_dir(file: &Path) -> PathBuf {
    let folder = file.parent().unwrap_or(Path::new("/"));
    for pipelines in WORKFLOW_DIRECTORIES {
        if folder.ends_with(pipelines)
            && let Some(root) = folder.ancestors().nth(2)
        {
            return root.to_owned();
        }
    }
    repository_root(folder).unwrap_or(folder).to_owned()
}

fn canonical(path: &Path) -> Result<PathBuf, FindError> {
    path.canonicalize().map_err(|source| failed(path, source))
}

fn failed(path: &Path, source: std::io::Error) -> FindError {
    match source.kind() {
        ErrorKind::NotFound => FindError::NotThere(path.to_owned()),
        _ => FindError::Read { path: path.to_owned(), source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_workflow_in_a_directory_is_selected() {
        check(
            &[".steading/pipelines/a.yml", ".github/workflows/b.yml"],
            None,
            "",
            ".steading/pipelines/a.yml in .",
        );
        // The order of the directories matches the order that the farm uses for repository events.
        let both = [".forgejo/workflows/a.yml", ".github/workflows/ci.yml"];
        check(&both, None, "", ".forgejo/workflows/a.yml in .");
        check(&[".gitea/workflows/a.yml"], Some("a"), "", ".gitea/workflows/a.yml in .");
        check(&[".github/workflows/b.yaml", "x"], None, "", ".github/workflows/b.yaml in .");
        check(
            &["ops/x/.steading/pipelines/a.yml"],
            Some("ops/x"),
            "",
            ".steading/pipelines/a.yml in ops/x",
        );
    }

    #[test]
    fn bare_name_is_looked_up_in_workflow_directories() {
        let files = [".github/workflows/b.yml", ".github/workflows/ci.yml", ".git/HEAD", "src/x"];
        for (name, here) in [("b.yml", ""), ("b", ""), ("b.yml", "src")] {
            check(&files, Some(name), here, ".github/workflows/b.yml in .");
        }
        check(&[files[0], "b/x"], Some("b"), "", ".github/workflows/b.yml in .");
        check(
            &files,
            Some("deploy"),
            "",
            "workflow `deploy` not found\n  hint: available workflows: b, ci",
        );
        check(&files, Some("cii"), "", "workflow `cii` not found\n  hint: did you mean `ci`?");
        check(&files, Some("src/b.yml"), "", "not there");
        check(&[files[0], "b.yml"], Some("b.yml"), "", "b.yml in .");
    }

    #[test]
    fn main_then_ci_is_preferred_and_other_choices_are_ambiguous() {
        let three = [
            ".steading/pipelines/ci.yml",
            ".steading/pipelines/main.yml",
            ".steading/pipelines/z.yml",
        ];
        check(&three, None, "", ".steading/pipelines/main.yml in .");
        check(&[three[0], three[2]], None, "", ".steading/pipelines/ci.yml in .");
        check(
            &[".steading/pipelines/a.yml", three[2]],
            None,
            "",
            "several pipelines: .steading/pipelines/a.yml, .steading/pipelines/z.yml",
        );
    }

    #[test]
    fn without_a_name_the_folders_above_are_searched_up_to_the_repository() {
        let files = [".github/workflows/ci.yml", ".git/HEAD", "src/deep/x.c"];
        check(&files, None, "src/deep", ".github/workflows/ci.yml in .");
        check(&["above/x", ".github/workflows/ci.yml"], None, "above", "none");
    }

    #[test]
    fn the_source_of_a_file_elsewhere_is_its_repository_or_its_folder() {
        check(&["a/b/p.yml"], Some("a/b/p.yml"), "", "p.yml in a/b");
        check(&["a/b/p.yml", "a/.git/HEAD"], Some("a/b/p.yml"), "", "b/p.yml in a");
    }

    #[test]
    fn called_workflows_are_collected_except_outside_the_source() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let source = root.join("source");
        std::fs::create_dir(&source).unwrap();
        let uses = |file: &str| format!("jobs: {{a: {{uses: ./{file}}}}}");
        std::fs::write(source.join("b.yml"), uses("c.yml")).unwrap();
        std::fs::write(source.join("c.yml"), uses("secret.yml")).unwrap();
        std::fs::write(root.join("secret"), "mine").unwrap();
        std::os::unix::fs::symlink("../secret", source.join("secret.yml")).unwrap();
        let found = WorkflowFile {
            file: source.join("a.yml"),
            name: "a.yml".to_owned(),
            display_path: "a.yml".to_owned(),
            source,
        };
        let called = called(&found, uses("b.yml").as_bytes(), &|_| None).unwrap();
        assert_eq!(called.keys().collect::<Vec<_>>(), ["b.yml", "c.yml"]);
    }

    #[test]
    fn missing_workflow_is_an_error() {
        check(&["x"], None, "", "none");
        check(&["x"], Some("y.yml"), "", "not there");
    }

    #[test]
    fn a_pipeline_of_two_mebibytes_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("big.yml");
        std::fs::write(&path, vec![b'#'; 2 << 20]).unwrap();
        assert!(matches!(read(&path), Err(FindError::TooLarge { bytes, .. }) if bytes == 2 << 20));
    }

    fn check(files: &[&str], named: Option<&str>, here: &str, want: &str) {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        for file in files {
            let path = root.join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        let here = root.join(here);
        let here = if here.ends_with("") { here } else { root.clone() };
        let got = match pipeline(named.map(Path::new), None, here.components().as_path()) {
            Ok(found) => {
                let source = found.source.strip_prefix(&root).unwrap().display().to_string();
                let source = if source.is_empty() { ".".to_owned() } else { source };
                format!("{} in {source}", found.name)
            }
            Err(FindError::None(_)) => "none".to_owned(),
            Err(FindError::Several { names, .. }) => {
                format!("several pipelines: {}", names.join(", "))
            }
            Err(FindError::NotThere(_)) => "not there".to_owned(),
            Err(other) => other.to_string(),
        };
        assert_eq!(got, want, "{files:?} {named:?}");
    }
}
