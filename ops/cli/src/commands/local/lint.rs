//! `stead lint`: checks workflows and actions offline, without running them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use steading_workflow::action::check_action;
use steading_workflow::job::StepKind;
use steading_workflow::job::import_spec::OVERLAY_FILE;
use steading_workflow::{Diagnostic, parse_local_only};

use crate::args::{self, LintFormat};
use crate::ui::diagnostics::{CheckedFile, as_json, check_result, level};
use crate::ui::exit::{Failure, Outcome, split_hint};
use crate::ui::output;
use crate::ui::text::{columns, count, wrap_lines};
use crate::workflow_files::{self, FindError};

/// File names of action metadata.
const ACTION_FILE_NAMES: [&str; 2] = ["action.yml", "action.yaml"];

/// The conventional directory for a repository's local actions, with one subdirectory per action.
const LOCAL_ACTIONS_DIR: &str = ".github/actions";

/// The diagnostics that have been reported, as (file, line, column, message). The set removes
/// duplicates, because reusable workflows and `.steading/overlay.yml` are checked once for each
/// workflow that uses them.
type ReportedDiagnostics = BTreeSet<(PathBuf, u32, u32, String)>;

/// Checks the given files and directories, or all workflows of the current project, and prints the
/// diagnostics. Also checks the local actions that the workflows use.
///
/// # Errors
///
/// [`Failure::Printed`] if any file has an error. Warnings do not cause a failure.
pub fn run(args: &args::Lint) -> Result<Outcome, Failure> {
    let here = std::env::current_dir()?;
    let files = files(&args.files, &here)?;
    let format = if args.json { LintFormat::Json } else { args.format };
    let (mut all, mut is_good, known) = (Vec::new(), true, &mut ReportedDiagnostics::new());
    for file in &files {
        let report = match format {
            LintFormat::Text => check(file, &here, known).map(|(text, good)| {
                is_good &= good;
                output::print(wrap_lines(&text, columns(std::io::stdout())))
            }),
            LintFormat::Json | LintFormat::Sarif => {
                diagnose(file, &here, known, format == LintFormat::Sarif).map(|(found, good)| {
                    is_good &= good;
                    all.extend(found);
                    Ok(())
                })
            }
        };
        match report {
            Ok(printed) => printed?,
            Err(error) => {
                is_good = false;
                let message = format!("{:#}", anyhow::Error::from(error));
                if format == LintFormat::Text {
                    output::line(format_args!("error: {message}"))?;
                }
                let file = file.display().to_string();
                let (message, hint) = split_hint(&message);
                let (message, hint) = (message.to_owned(), hint.map(str::to_owned));
                let (line, column, warning) = (0, 0, false);
                all.push(Diagnostic { file, line, column, message, hint, warning });
            }
        }
    }
    match format {
        // Print a success message only on a terminal, so that scripts get no output.
        LintFormat::Text if is_good && std::io::IsTerminal::is_terminal(&std::io::stdout()) => {
            output::line(format_args!("no errors in {}", count(files.len() as u64, "file")))?;
        }
        LintFormat::Text => (),
        LintFormat::Json => output::line(Value::from_iter(all.iter().map(as_json)))?,
        LintFormat::Sarif => output::line(to_sarif(&all))?,
    }
    if is_good { Ok(Outcome::Success) } else { Err(Failure::Printed("lint found errors".into())) }
}

fn files(named: &[PathBuf], here: &Path) -> Result<Vec<PathBuf>, FindError> {
    let mut files = Vec::new();
    for path in named {
        match here.join(path).is_dir() {
            true => files.extend(files_to_check_in(path)?),
            // `.steading/overlay.yml` adds settings to workflows and is validated against each of
            // them, so check all workflows too.
            false => match source_of_overlay(&here.join(path)) {
                Some(source) => {
                    files.extend([workflow_files::all(source)?, vec![path.clone()]].concat())
                }
                None => files.push(path.clone()),
            },
        }
    }
    if named.is_empty() {
        // Like `stead run`, search the parent directories, so that the command works from a
        // subdirectory of the project.
        let has_some =
            |folder: &&Path| workflow_files::all(folder).is_ok_and(|files| !files.is_empty());
        let own = files_to_check_in(here);
        let has_pipelines = own
            .as_ref()
            .is_ok_and(|files| !files.iter().all(|it| is_action(it) || it.ends_with(OVERLAY_FILE)));
        files = match workflow_files::ancestors_in_repository(here)
            .find(has_some)
            .filter(|_| !has_pipelines)
        {
            Some(top) => [files_to_check_in(top)?, own.unwrap_or_default()].concat(),
            None => own?,
        };
    }
    files.extend(BTreeSet::from_iter(files.iter().flat_map(|file| actions_used(&here.join(file)))));
    let mut known = BTreeSet::new();
    files.retain(|file| known.insert(here.join(file).canonicalize().unwrap_or(file.clone())));
    Ok(files)
}

fn source_of_overlay(file: &Path) -> Option<&Path> {
    file.ancestors().nth(2).filter(|_| file.ends_with(OVERLAY_FILE))
}

/// Finds action metadata files in `folder`, in its direct subdirectories and in `.github/actions`.
fn actions_in(folder: &Path) -> Vec<PathBuf> {
    let holders = [folder.to_owned(), folder.join(LOCAL_ACTIONS_DIR)];
    let inside = holders.iter().flat_map(std::fs::read_dir).flatten().flatten().map(|it| it.path());
    let folders = BTreeSet::from_iter(inside.chain([folder.to_owned()]));
    let files = folders.iter().flat_map(|folder| ACTION_FILE_NAMES.map(|name| folder.join(name)));
    files.filter(|file| is_action(file) && file.is_file()).collect()
}

/// Finds the metadata files of the local actions that a workflow uses with `uses: ./PATH`.
fn actions_used(workflow: &Path) -> Vec<PathBuf> {
    let Some((found, pipeline)) = workflow_files::parse(workflow, Path::new(".")) else {
        return Vec::new();
    };
    let steps = pipeline.all_jobs().into_iter().flat_map(|job| &job.steps);
    let folders = steps.filter_map(|step| match &step.kind {
        StepKind::Uses { action, .. } => Some(found.source.join(action.strip_prefix("./")?)),
        _ => None,
    });
    let files = folders.flat_map(|folder| {
        ACTION_FILE_NAMES.map(|name| folder.join(name)).into_iter().find(|it| it.is_file())
    });
    let is_own = |file: &PathBuf| file.canonicalize().is_ok_and(|it| it.starts_with(&found.source));
    files.filter(|file| is_action(file) && is_own(file)).collect()
}

/// Whether `file` is action metadata. In a workflow directory, a file named `action.yml` is a
/// workflow.
fn is_action(file: &Path) -> bool {
    ACTION_FILE_NAMES.iter().any(|name| file.ends_with(name))
        && !file.parent().is_some_and(workflow_files::is_workflow_dir)
}

/// Lists the workflows, the actions and `.steading/overlay.yml` in `folder`.
///
/// Workflows come from the first of these places that has any: the standard workflow directories,
/// `workflows/`, and `folder` itself. A YAML file directly in `folder` needs a `jobs:` key, unless
/// `folder` is a standard workflow directory.
fn files_to_check_in(folder: &Path) -> Result<Vec<PathBuf>, FindError> {
    let mut files = workflow_files::all(folder)?;
    if files.is_empty() {
        files = workflow_files::yaml_files(&folder.join("workflows"))?;
    }
    if files.is_empty() {
        files = workflow_files::yaml_files(folder)?;
        let are_all = folder.canonicalize().is_ok_and(|it| workflow_files::is_workflow_dir(&it));
        files.retain(|file| {
            // Keep unreadable files, so that the read error is reported.
            are_all
                || workflow_files::read(file).map_or(true, |text| {
                    text.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"jobs:"))
                })
        });
    }
    files.extend(actions_in(folder));
    files.extend(
        Some(folder.join(OVERLAY_FILE)).filter(|overlay| overlay.is_file() && !files.is_empty()),
    );
    if files.is_empty() { Err(FindError::None(folder.to_owned())) } else { Ok(files) }
}

/// Returns the formatted diagnostics for a file, and whether the file is valid.
fn check(
    file: &Path,
    here: &Path,
    known: &mut ReportedDiagnostics,
) -> Result<(String, bool), FindError> {
    with_checked_file(file, here, known, |checked| checked.render_all(usize::MAX))
}

/// Returns the diagnostics for a file, and whether the file is valid. With `from_source`, paths are
/// relative to the source directory instead of the working directory.
fn diagnose(
    file: &Path,
    here: &Path,
    known: &mut ReportedDiagnostics,
    from_source: bool,
) -> Result<(Vec<Diagnostic>, bool), FindError> {
    with_checked_file(file, here, known, |checked| {
        let (found, (all, good)) = (checked.found, checked.with_sources());
        let named = |(one, _): (Diagnostic, _)| match from_source && one.file == found.display_path
        {
            true => Diagnostic { file: found.name.clone(), ..one },
            false => one,
        };
        (all.into_iter().map(named).collect(), good)
    })
}

fn with_checked_file<T>(
    file: &Path,
    here: &Path,
    known: &mut ReportedDiagnostics,
    check: impl FnOnce(CheckedFile<'_>) -> T,
) -> Result<T, FindError> {
    let found = workflow_files::pipeline(Some(file), None, here)?;
    let check = |checked: CheckedFile<'_>| {
        let (Ok(all) | Err(all)) = checked.check_result;
        let is_new = |one: &&Diagnostic| {
            known.insert((found.source.join(&one.file), one.line, one.column, one.message.clone()))
        };
        let new = &*Vec::from_iter(all.iter().filter(is_new).cloned());
        check(CheckedFile {
            check_result: checked.check_result.and(Ok(new)).or(Err(new)),
            ..checked
        })
    };
    let text = &workflow_files::read(&found.file)?;
    let alone = match source_of_overlay(&found.file) {
        Some(source) => Some(workflow_files::check_sections(source, text)),
        None => is_action(&found.file).then(|| check_action(&found.name, text)),
    };
    if let Some(check_result) = alone {
        let (check_result, called) =
            (check_result.as_deref().map_err(Vec::as_slice), &<_>::default());
        return Ok(check(CheckedFile {
            check_result,
            found: &found,
            text,
            overlay: Some(text),
            called,
        }));
    }
    // Name the workflow by its path relative to the source directory, because
    // `.steading/overlay.yml` refers to workflows by that path.
    let (overlay, called) = (
        workflow_files::overlay(&found.source)?,
        &workflow_files::called(&found, text, &|_| None)?,
    );
    let overlay = overlay.as_deref();
    let mut parsed = parse_local_only(&found.name, text, overlay, called);
    workflow_files::add_overlay_warnings(parsed.as_mut().ok(), &found.source, overlay);
    Ok(check(CheckedFile {
        check_result: check_result(&parsed),
        found: &found,
        text,
        overlay,
        called,
    }))
}

/// Percent-encodes a path for use in a URI (RFC 3986).
fn uri(path: &str) -> String {
    let mut uri = String::with_capacity(path.len());
    for byte in path.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'/' => {
                uri.push(byte.into());
            }
            _ => uri.push_str(&format!("%{byte:02X}")),
        }
    }
    uri
}

/// Formats the diagnostics as SARIF 2.1.0, the input format of code scanning tools.
fn to_sarif(all: &[Diagnostic]) -> Value {
    let results = all.iter().map(|one| {
        let hint = one.hint.iter().map(|hint| format!(" ({hint})"));
        let place = json!({
            "artifactLocation": {"uri": uri(&one.file), "uriBaseId": "%SRCROOT%"},
            // A diagnostic for the whole file has line 0. Point to the start of the file in that
            // case.
            "region": {"startLine": one.line.max(1), "startColumn": one.column.max(1)},
        });
        json!({
            "ruleId": format!("workflow-{}", level(one)),
            "level": level(one),
            "message": {"text": one.message.clone() + &hint.collect::<String>()},
            "locations": [{"physicalLocation": place}],
        })
    });
    let rule = |id: &str, text: &str| json!({"id": id, "shortDescription": {"text": text}});
    json!({
        "$schema": "https://json.schemastore.org/sarif-2.1.0.json",
        "version": "2.1.0",
        "runs": [{
            "tool": {"driver": {
                "name": "stead lint",
                "version": env!("CARGO_PKG_VERSION"),
                "rules": [
                    rule("workflow-error", "The workflow has an error and cannot run"),
                    rule("workflow-warning", "The workflow can run but has a potential problem"),
                ],
            }},
            "results": results.collect::<Vec<_>>(),
        }],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workflows_are_found_from_a_subdirectory() {
        let dir = tempfile::tempdir().unwrap();
        for folder in [".git", ".github/workflows", "src/deep"] {
            std::fs::create_dir_all(dir.path().join(folder)).unwrap();
        }
        let file = dir.path().join(".github/workflows/ci.yml");
        std::fs::write(&file, "").unwrap();
        assert_eq!(files(&[], &dir.path().join("src/deep")).unwrap(), [file]);
    }

    #[test]
    fn all_workflows_and_their_local_actions_are_checked() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        let using = "on: push\njobs: {a: {runs-on: x, steps: [uses: ./tools/ci/node]}}";
        let all = [
            (".github/workflows/bad.yml", "job:"),
            (".github/workflows/ci.yml", using),
            ("tools/ci/node/action.yml", ""),
        ];
        let all = all.map(|(name, text)| {
            let file = top.join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(&file, text).unwrap();
            file
        });
        let workflows = top.join(".github/workflows");
        assert_eq!(files(&[], &top).unwrap(), all);
        assert_eq!(files(&[], &workflows).unwrap(), all);
        assert_eq!(files(&[workflows], &top).unwrap(), all);
        assert_eq!(files(&all[1..2], &top).unwrap(), all[1..]);
    }

    #[test]
    fn invalid_workflow_is_reported_with_its_position() {
        let dir = tempfile::tempdir().unwrap();
        let good =
            "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n      - run: true\n";
        for (text, want) in [(good, ""), ("on: push\njobz: {}\n", "error: p.yml:2:1: ")] {
            let file = dir.path().join("p.yml");
            std::fs::write(&file, text).unwrap();
            let (report, is_good) =
                check(&file, dir.path(), &mut ReportedDiagnostics::new()).unwrap();
            assert_eq!(is_good, want.is_empty());
            assert!(report.contains(want), "{report}");
        }
    }
}
