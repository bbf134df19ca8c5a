//! Implements `github/codeql-action/upload-sarif`. The results in SARIF 2.1.0 files become
//! annotations, and nothing is uploaded.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;
use serde_json::Value;
use steading_cas::tree::Patterns;
use steading_model::limits::truncate_utf8;
use steading_workflow::job::Annotation;

use super::split::files;
use super::{Done, With, input};
use crate::exec::workspace::Workspace;
use crate::runner::outcome::StepEnd;
use crate::runner::output::mask_annotation;
use crate::runner::step_context::StepContext;
use crate::util::paths::normalize;

/// Maximum total size of the SARIF files, in bytes.
const BYTES_MAX: u64 = 64 << 20;
const MESSAGE_BYTES_MAX: usize = 2 << 10;
/// Maximum length in bytes of a string before masking. Many results can refer to the same string.
const TEXT_BYTES_MAX: usize = 64 << 10;

/// Maximum length of a chain of locations linked by `uriBaseId`.
const BASES_MAX: usize = 8;

const LEVELS: [&str; 3] = ["error", "warning", "notice"];
/// Maximum number of results kept for each severity level.
const KEPT_MAX: usize = 100;

pub(super) async fn upload(work: StepContext<'_, '_, '_>, with: &With) -> Done {
    let StepContext { state, output, .. } = work;
    let name = input(with, "sarif_file").unwrap_or("../results").to_owned();
    let (workspace, path) =
        (state.workspace.clone(), normalize(&state.workspace.step_paths().workspace.join(&name)));
    let read = state
        .blocking(move || read(&workspace, &path))
        .await
        .map_err(io::Error::other)
        .and_then(|it| it);
    let (mut all, count) =
        read.map_err(|error| StepEnd::failure(format!("upload-sarif: `{name}`: {error}")))?;
    output
        .line(&format!("`{name}` contains {count} result(s); up to 100 are shown as annotations"));
    all.sort_by_key(|it| LEVELS.iter().position(|level| *level == it.level));
    for mut it in all {
        state.relativize_annotation(&mut it);
        mask_annotation(&mut it, &state.secrets);
        it.message = truncate_utf8(&it.message, MESSAGE_BYTES_MAX).to_owned();
        it.title = it.title.map(|title| truncate_utf8(&title, MESSAGE_BYTES_MAX).to_owned());
        it.file = it.file.filter(|file| file.len() <= MESSAGE_BYTES_MAX);
        output.add_builtin_annotation(it);
    }
    Ok(StepEnd::success())
}

/// Reads a SARIF file, or all `.sarif` files below a directory. Returns the first results of each
/// level and the total number of results. Performs blocking I/O.
fn read(workspace: &Workspace, path: &Path) -> io::Result<(Vec<Annotation>, usize)> {
    let (folder, names): (_, Vec<PathBuf>) = match workspace.open_dir(path) {
        Ok(folder) => {
            let is_wanted = Patterns::parse(&["**/*.sarif"]).map_err(io::Error::other)?;
            let names = files(&folder, &is_wanted).map_err(io::Error::other)?;
            let names =
                names.into_iter().filter(|it| it.ends_with(".sarif")).map(PathBuf::from).collect();
            (folder, names)
        }
        Err(_) => (
            workspace.open_dir(path.parent().unwrap_or(path))?,
            path.file_name().map(PathBuf::from).into_iter().collect(),
        ),
    };
    if names.is_empty() {
        return Err(io::Error::other("the directory contains no `.sarif` files"));
    }
    let (mut all, mut counts, mut left) = (Vec::new(), [0; 3], BYTES_MAX);
    for name in names {
        let mut json = String::new();
        left -= folder.file(&name)?.take(left).read_to_string(&mut json)? as u64;
        let wrong = |why: &dyn std::fmt::Display| {
            io::Error::other(format!(
                "{} is not valid SARIF, or the files exceed 64 MiB in total: {why}",
                name.display()
            ))
        };
        let log: Value = serde_json::from_str(json.trim_start_matches('\u{feff}'))
            .map_err(|error| wrong(&error))?;
        for run in log["runs"].as_array().ok_or_else(|| wrong(&"missing `runs` array"))? {
            let tools = list(&run["tool"]["extensions"]).iter().chain([&run["tool"]["driver"]]);
            let rules: BTreeMap<&str, &Value> = tools
                .flat_map(|it| list(&it["rules"]))
                .filter_map(|it| Some((it["id"].as_str()?, it)))
                .collect();
            for result in list(&run["results"]) {
                let listed = || {
                    text(
                        &run["tool"]["driver"]["rules"][result["ruleIndex"].as_u64()? as usize]["id"],
                    )
                };
                let id = text(&result["ruleId"]).or(text(&result["rule"]["id"])).or_else(listed);
                let rule = id.and_then(|id| rules.get(id).copied()).unwrap_or(&Value::Null);
                let Some(level) = level(result, rule) else { continue };
                counts[level] += 1;
                if counts[level] <= KEPT_MAX {
                    all.push(Annotation {
                        level: LEVELS[level].to_owned(),
                        ..annotation(run, (result, id, rule), &workspace.step_paths().workspace)
                    });
                }
            }
        }
    }
    Ok((all, counts.iter().sum()))
}

/// Returns the result's index in [`LEVELS`], or `None` if the result is not a failure, is absent
/// from the current run, or is suppressed.
fn level(result: &Value, rule: &Value) -> Option<usize> {
    let is_suppressed = list(&result["suppressions"])
        .iter()
        .any(|it| it["status"].is_null() || it["status"] == "accepted");
    if is_suppressed
        || result["baselineState"] == "absent"
        || result["kind"].as_str().is_some_and(|kind| kind != "fail")
    {
        return None;
    }
    Some(match result["level"].as_str().or(rule["defaultConfiguration"]["level"].as_str()) {
        Some("error") => 0,
        Some("note" | "none") => 2,
        Some(_) | None => 1,
    })
}

fn annotation(
    run: &Value,
    (result, id, rule): (&Value, Option<&str>, &Value),
    root: &Path,
) -> Annotation {
    let message = &result["message"];
    let template = text(&message["text"])
        .or_else(|| text(&rule["messageStrings"][message["id"].as_str()?]["text"]));
    let message = format_message(template.unwrap_or_default(), list(&message["arguments"]));
    let place = &result["locations"][0]["physicalLocation"];
    let own = &place["artifactLocation"];
    let listed = own["index"].as_u64().map(|it| &run["artifacts"][it as usize]["location"]);
    let file = [own].into_iter().chain(listed).find(|it| it["uri"].is_string()).map(|location| {
        let base = |it: &&Value| run["originalUriBaseIds"].get(text(&it["uriBaseId"])?);
        let chain = Vec::from_iter(std::iter::successors(Some(location), base).take(BASES_MAX));
        let path = chain.iter().rev().fold(PathBuf::new(), |base, it| {
            let uri = text(&it["uri"]).unwrap_or_default().trim_start_matches("file:");
            // Ignore an absolute base outside the workspace, which is a path in the tool's own
            // container.
            let base =
                if base.is_relative() || base.starts_with(root) { &base } else { Path::new("") };
            normalize(&base.join(&*percent_decode_str(uri).decode_utf8_lossy()))
        });
        path.to_string_lossy().into_owned()
    });
    let number = |name: &str| place["region"][name].as_u64()?.try_into().ok();
    let title = [text(&run["tool"]["driver"]["name"]), id]
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(" ");
    Annotation {
        message,
        title: Some(title),
        file,
        line: number("startLine"),
        column: number("startColumn"),
        ..Annotation::default()
    }
}

/// Substitutes the placeholders in a message (SARIF section 3.11.5). A message without arguments is
/// left unchanged, because most tools do not escape braces in that case.
fn format_message(mut template: &str, arguments: &[Value]) -> String {
    let mut all = String::new();
    while let Some(at) =
        template.find(['{', '}']).filter(|_| !arguments.is_empty() && all.len() < TEXT_BYTES_MAX)
    {
        let (brace, rest) = template[at..].split_at(1);
        let (number, behind) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
        let argument = number.parse().ok().and_then(|it: usize| text(arguments.get(it)?));
        all.push_str(&template[..at]);
        let next = argument.zip(behind.strip_prefix('}')).filter(|_| brace == "{");
        let (own, rest) = next.unwrap_or((brace, rest.strip_prefix(brace).unwrap_or(rest)));
        all.push_str(own);
        template = rest;
    }
    all + template
}

fn text(value: &Value) -> Option<&str> {
    value.as_str().map(|it| truncate_utf8(it, TEXT_BYTES_MAX))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn base_uris_and_message_arguments_are_resolved() {
        let run = json!({
            "originalUriBaseIds": {
                "IN": {"uri": "src/", "uriBaseId": "SUB"}, "SUB": {"uri": "sub/"},
                "OTHER": {"uri": "file:///container/"}, "RING": {"uriBaseId": "RING"},
            },
            "artifacts": [{"location": {"uri": "a.c", "uriBaseId": "SUB"}}],
        });
        for (location, want) in [
            (json!({"uri": "a.c", "uriBaseId": "IN"}), "sub/src/a.c"),
            (json!({"uri": "file:///w/a.c", "uriBaseId": "IN"}), "/w/a.c"),
            (json!({"index": 0}), "sub/a.c"),
            (json!({"uri": "a.c", "uriBaseId": "OTHER"}), "a.c"),
            (json!({"uri": "a.c", "uriBaseId": "RING"}), "a.c"),
        ] {
            let result = json!({
                "message": {"text": "{0} and {0} {{1}} {2}", "arguments": ["{1}", "b"]},
                "locations": [{"physicalLocation": {"artifactLocation": location}}],
            });
            let it = annotation(&run, (&result, None, &Value::Null), Path::new("/w"));
            assert_eq!((it.file.as_deref(), &*it.message), (Some(want), "{1} and {1} {1} {2}"));
        }
    }
}
