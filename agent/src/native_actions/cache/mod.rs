//! Implements `actions/cache`, `actions/cache/restore` and `actions/cache/save`.
//!
//! The original actions use the same keys, versions and archives, so each implementation can
//! restore entries that the other saved.

mod client;
mod pack;
mod path_mapping;
mod path_patterns;
mod python_venv;
mod unpack;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, io};

use sha2::{Digest as _, Sha256};
use steading_workflow::CacheMode;

use super::{bool_input, input, line, lines, print_annotation, required, write_file_command};
use client::CacheClient;
use path_mapping::PathMapping;

/// Maximum number of keys in one lookup. `KEY_CHARS_MAX` is the maximum length of a key, in
/// characters.
const KEYS_MAX: usize = 10;
const KEY_CHARS_MAX: usize = 512;

/// The compression method and format version, which are hashed into the cache version together with
/// the paths.
const FORMAT: [&str; 2] = ["zstd-without-long", "1.0"];

/// Names of the state values that the restore step passes to the post step.
const KEY: &str = "CACHE_KEY";
const MATCHED: &str = "CACHE_RESULT";

/// Restores a cache entry. `saves` is true if the action has a post step that saves the cache.
pub(super) fn restore(saves: bool) -> Result<(), String> {
    let keep = |state: &str, output: &str, value: &str| match saves {
        true => write_file_command("GITHUB_STATE", state, value),
        false => write_file_command("GITHUB_OUTPUT", output, value),
    };
    let key = required("key")?;
    keep(KEY, "cache-primary-key", &key)?;
    let paths = lines(&required("path")?);
    let keys: Vec<String> = [vec![key.clone()], lines(&input("restore-keys"))].concat();
    if keys.len() > KEYS_MAX {
        return Err(format!(
            "Key Validation Error: Keys are limited to a maximum of {KEYS_MAX}, found {}.",
            keys.len()
        ));
    }
    keys.iter().try_for_each(|key| validate_key(key))?;

    let lookup_only = bool_input("lookup-only");
    let places = PathMapping::of_job()?;
    let found = find_and_extract(&keys, &paths, &places, lookup_only).unwrap_or_else(|why| {
        print_annotation("warning", &format!("Failed to restore cache: {why}"));
        None
    });
    let Some(found) = found else {
        if bool_input("fail-on-cache-miss") {
            return Err(format!(
                "Failed to restore cache entry. Exiting as fail-on-cache-miss is set. Input key: \
                 {key}"
            ));
        }
        line(&format!("Cache not found for input keys: {}", keys.join(", ")));
        line(&format!("[steading] {}", cache_miss_hint(|name| env::var(name).unwrap_or_default())));
        return Ok(());
    };
    keep(MATCHED, "cache-matched-key", &found)?;
    write_file_command("GITHUB_OUTPUT", "cache-hit", &keys_match(&found, &key).to_string())?;
    let done = if lookup_only { "found and can be restored" } else { "restored" };
    line(&format!("Cache {done} from key: {found}"));
    Ok(())
}

/// Builds the hint printed on a cache miss, which explains why a saved key might not match.
fn cache_miss_hint(variable: impl Fn(&str) -> String) -> String {
    let mode = variable("ACTIONS_CACHE_MODE");
    if CacheMode::ALL.iter().any(|it| it.as_str() == mode && !it.reads()) {
        return format!("cache lookup skipped: the workflow's `cache-mode` is `{mode}`");
    }
    let refs = ["GITHUB_REF", "GITHUB_BASE_REF"].map(variable);
    let refs: String =
        refs.iter().filter(|it| !it.is_empty()).map(|it| format!("`{it}` or ")).collect();
    format!(
        "a cache matches only if a run on {refs}the default branch saved it with exactly the \
         same `path`"
    )
}

/// Looks up a cache entry and extracts it, unless `lookup_only` is set. Returns the matched key.
fn find_and_extract(
    keys: &[String],
    paths: &[String],
    places: &PathMapping,
    lookup_only: bool,
) -> Result<Option<String>, String> {
    let service = CacheClient::new()?;
    let Some((key, url)) = service.find(keys, &version(paths, places))? else { return Ok(None) };
    if !lookup_only {
        let unpacked = extract(service.read(&url)?, places);
        let files = unpacked
            .map_err(|error| format!("cannot extract the archive for key `{key}`: {error}"))?;
        line(&format!("Files and directories extracted: {files}"));
    }
    Ok(Some(key))
}

/// Extracts a cache archive and relocates any Python virtual environments in it. Returns the number
/// of archive entries.
fn extract(archive: impl io::Read, places: &PathMapping) -> io::Result<u64> {
    let ((saver, archive), venvs) =
        (python_venv::read_saved_paths(archive)?, RefCell::new(BTreeSet::new()));
    let entries = unpack::unpack(archive, &|path| {
        let path = places.extraction_path(path);
        if path.ends_with(python_venv::CONFIG_FILE) {
            venvs.borrow_mut().extend(path.parent().map(Path::to_owned));
        }
        path
    });
    // Relocate even if extraction failed partway, because later steps use the files that were
    // extracted.
    let moved = venvs
        .take()
        .iter()
        .try_for_each(|it| python_venv::relocate(it, &places.relocations(&saver, it)));
    entries.and_then(|entries| moved.map(|()| entries))
}

/// Saves a cache entry. A failure to save never fails the step. `restored` is true in the post step
/// of `actions/cache`, which follows a restore.
pub(super) fn save(restored: bool) -> Result<(), String> {
    let state = |name: &str| env::var(format!("STATE_{name}")).ok().filter(|_| restored);
    let key = state(KEY).unwrap_or_else(|| input("key"));
    if state(MATCHED).is_some_and(|matched| keys_match(&matched, &key)) {
        line(&format!("Cache hit occurred on the primary key {key}, not saving cache."));
        return Ok(());
    }
    match try_save(&key) {
        Ok(()) => line(&format!("Cache saved with key: {key}")),
        // Parallel jobs often race to save the same key, so only the standalone save action reports
        // a failure as an annotation.
        Err(why) if restored => line(&format!("[warning]Failed to save cache: {why}")),
        Err(why) => print_annotation("warning", &format!("Failed to save cache: {why}")),
    }
    Ok(())
}

fn try_save(key: &str) -> Result<(), String> {
    if key.is_empty() {
        return Err("Input required and not supplied: key".to_owned());
    }
    validate_key(key)?;
    let (paths, places) = (lines(&required("path")?), PathMapping::of_job()?);
    let home = env::var_os("HOME").map(PathBuf::from);
    let chosen = path_patterns::selected_paths(&paths, &places.workspace, home.as_deref())?;
    if chosen.is_empty() {
        return Err(format!("none of the paths to cache exist: `{}`", paths.join("`, `")));
    }
    let (service, version) = (CacheClient::new()?, version(&paths, &places));
    let mut upload = service.create(key, &version)?;
    pack::pack(&chosen, &places, &mut upload)?;
    service.finish(key, &version, upload.bytes)
}

/// Computes the cache version, a hash that separates entries with the same key but different paths.
fn version(paths: &[String], places: &PathMapping) -> String {
    let told = paths.iter().map(|path| places.to_standard(path));
    let parts: Vec<String> = told.chain(FORMAT.map(str::to_owned)).collect();
    let hash = Sha256::digest(parts.join("|"));
    hex::encode(hash)
}

/// Compares keys case-insensitively, like `actions/cache`.
fn keys_match(one: &str, other: &str) -> bool {
    one.to_lowercase() == other.to_lowercase()
}

fn validate_key(key: &str) -> Result<(), String> {
    let chars = key.chars().count();
    if chars > KEY_CHARS_MAX {
        return Err(format!(
            "Key Validation Error: a key cannot be larger than {KEY_CHARS_MAX} characters, found \
             {chars}."
        ));
    }
    if key.contains(',') {
        return Err(format!("Key Validation Error: {key} cannot contain commas."));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_version_matches_githubs_client() {
        // The expected hash is the version that @actions/cache 6.3.0 computes for `["d"]`.
        let places = PathMapping::new("/runner/work/n/n".into(), [None, None, None]);
        let version = version(&["d".to_owned()], &places);
        assert!(version.starts_with("27f8be18") && version.ends_with("f5ca"), "{version}");
    }

    #[test]
    fn cache_miss_hint_names_the_searched_refs() {
        for (mode, base, want) in [
            ("write", "", "a run on `refs/pull/7/merge` or the default branch saved"),
            ("read", "next", "a run on `refs/pull/7/merge` or `next` or the default branch saved"),
            ("write-only", "", "cache lookup skipped: the workflow's `cache-mode` is `write-only`"),
        ] {
            let said = cache_miss_hint(|name| match name {
                "ACTIONS_CACHE_MODE" => mode.to_owned(),
                "GITHUB_BASE_REF" => base.to_owned(),
                _ => "refs/pull/7/merge".to_owned(),
            });
            assert!(said.contains(want), "{said}");
        }
    }

    #[test]
    fn key_validation_matches_github() {
        for (key, is_one) in
            [("a b/c", true), ("a,b", false), (&"é".repeat(512), true), (&"é".repeat(513), false)]
        {
            assert_eq!(validate_key(key).is_ok(), is_one, "{key}");
        }
    }
}
