//! Collects the words in a job's scripts and in the repository files that those scripts reference,
//! to detect the use of programs such as `sudo`. The files are read from the run's source snapshot,
//! so this works before the checkout.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use steading_cas::Blobs;
use steading_cas::tree::decode_directory;
use steading_model::Digest;
use steading_proto::{blob_digest, reapi};

use crate::runner::METADATA_FILES;

/// Maximum number of files scanned per job, and maximum size of each in bytes. Scripts and
/// makefiles are normally smaller.
const FILES_MAX: usize = 64;
const FILE_BYTES_MAX: u64 = 256 << 10;

/// Files that these programs read by default. Only the referenced recipes in such a file are
/// scanned.
const IMPLIED: [(&str, &[&str]); 4] = [
    ("make", &["Makefile", "makefile", "GNUmakefile"]),
    ("just", &["justfile", "Justfile"]),
    ("npm", &["package.json"]),
    ("yarn", &["package.json"]),
];

/// Returns all words in `scripts` and, recursively, in the files of the `source` tree that they
/// reference. Unreadable files are skipped.
pub(crate) async fn words(blobs: &Blobs, source: &str, scripts: Vec<String>) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut source = Source { blobs, root: source.parse().ok(), directories: BTreeMap::new() };
    let (mut tried, mut read) = (BTreeSet::new(), 0);
    let mut recipes: Vec<Recipe> = Vec::new();
    let mut open = scripts;
    while let Some(text) = open.pop() {
        let mut files = Vec::new();
        for token in text.split(|c: char| c.is_whitespace() || "'\"`;|&()<>=,{}$".contains(c)) {
            files.push((Cow::Borrowed(token), false));
            if token.starts_with("./") {
                // A local action is referenced by its directory, so also scan its metadata file.
                files.extend(
                    METADATA_FILES.map(|file| (Cow::Owned(format!("{token}/{file}")), false)),
                );
            }
            for word in token.split(|c: char| !(c.is_alphanumeric() || "._-".contains(c))) {
                let word = word.trim_matches('.');
                if !word.is_empty() && all.insert(word.to_owned()) {
                    let implied = IMPLIED.iter().filter(|(program, _)| *program == word);
                    let implied = implied.flat_map(|(_, files)| files.iter());
                    files.extend(implied.map(|file| (Cow::Borrowed(*file), true)));
                }
            }
        }
        for (file, has_recipes) in files {
            // Skip paths outside the source tree.
            let outside = file.starts_with('/') || file.split('/').any(|part| part == "..");
            if outside || read == FILES_MAX || !tried.insert(file.to_string()) {
                continue;
            }
            let Some(text) = source.text_of(&file).await else { continue };
            read += 1;
            match has_recipes {
                true => recipes.extend(recipes_of(&text)),
                false => open.push(text),
            }
        }
        // Queue the recipes whose names have appeared so far.
        let is_said = |recipe: &mut Recipe| recipe.names.iter().any(|name| all.contains(name));
        open.extend(recipes.extract_if(.., is_said).map(|recipe| recipe.text));
    }
    all
}

/// A makefile rule or a `package.json` script.
struct Recipe {
    names: Vec<String>,
    text: String,
}

/// Splits a file into recipes. The first recipe is the default target, so it is also named `make`
/// and `just`.
fn recipes_of(text: &str) -> Vec<Recipe> {
    let mut recipes: Vec<Recipe> = Vec::new();
    for line in text.lines() {
        let is_head = !line.starts_with('\t') && !line.trim_start().starts_with('#');
        if let Some((names, text)) = line.split_once(':').filter(|_| is_head) {
            let names = names.split(|c: char| c.is_whitespace() || c == '"');
            let names = names.filter(|name| !name.is_empty()).map(str::to_owned);
            recipes.push(Recipe { names: names.collect(), text: text.to_owned() });
        } else if let Some(recipe) = recipes.last_mut() {
            recipe.text.push('\n');
            recipe.text.push_str(line);
        }
    }
    let is_special = |name: &String| name.starts_with('.');
    if let Some(first) = recipes.iter_mut().find(|recipe| !recipe.names.iter().any(is_special)) {
        first.names.extend(["make", "just"].map(str::to_owned));
    }
    recipes
}

/// The run's source snapshot, read from the content-addressed store on demand.
struct Source<'a> {
    blobs: &'a Blobs,
    root: Option<Digest>,
    directories: BTreeMap<Digest, reapi::Directory>,
}

impl Source<'_> {
    async fn text_of(&mut self, path: &str) -> Option<String> {
        let mut folder = self.root?;
        let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
        let parts: Vec<&str> = parts.collect();
        for (at, part) in parts.iter().enumerate() {
            let message = self.directory(folder).await?;
            if at + 1 < parts.len() {
                let below = message.directories.iter().find(|node| node.name == *part)?;
                folder = blob_digest("folder", below.digest.as_ref()?).ok()?;
                continue;
            }
            let file = message.files.iter().find(|node| node.name == *part)?;
            let digest = blob_digest("file", file.digest.as_ref()?).ok()?;
            if digest.size > FILE_BYTES_MAX {
                return None;
            }
            let bytes = self.get(&digest).await?;
            return String::from_utf8(bytes.to_vec()).ok();
        }
        None
    }

    /// Fetches a blob. After an error, no further files are read, so that an unreachable store
    /// causes only one delay.
    async fn get(&mut self, digest: &Digest) -> Option<bytes::Bytes> {
        self.blobs.get(digest).await.inspect_err(|_| self.root = None).ok()?
    }

    async fn directory(&mut self, digest: Digest) -> Option<&reapi::Directory> {
        if !self.directories.contains_key(&digest) {
            let bytes = self.get(&digest).await?;
            self.directories.insert(digest, decode_directory(&digest, &bytes).ok()?);
        }
        self.directories.get(&digest)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use steading_cas::tree::{Patterns, snapshot_dir};
    use steading_cas::{Store, StoreOptions};

    use super::*;

    #[tokio::test]
    async fn words_include_referenced_scripts_and_recipes() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 1 << 20, durable: false };
        let store = Store::open(&dir.path().join("cas"), options).unwrap();
        let source = dir.path().join("source");
        fs::create_dir_all(source.join("tools/more")).unwrap();
        for (path, text) in [
            (
                "Makefile",
                "all: app\n\tcc -o app\ndeps: more\n\ttools/a.sh\nmore:\n\tsu\nimage:\n\tpodman build .\n",
            ),
            ("tools/a.sh", "sudo apt-get install"),
            ("package.json", "{\n\"name\": \"it\",\n\"scripts\": {\n\"up\": \"docker run\"\n}}"),
            ("README", "nerdctl"),
            ("tools/action.yaml", "runs: {steps: [{uses: ./tools/more}]}"),
            ("tools/more/action.yml", "runs: {steps: [{run: podman ps}]}"),
        ] {
            fs::write(source.join(path), text).unwrap();
        }
        let all = Patterns::all();
        let root = snapshot_dir(&store, &source, &all, None).unwrap().root.to_string();
        let blobs = Blobs::Local(store);
        for (script, said) in [
            ("make", "cc"),
            ("make deps", "cc su sudo"),
            ("sh ./tools/a.sh", "sudo"),
            ("npm test", ""),
            ("npm run up", "docker"),
            ("./tools", "podman"),
            ("cat /etc/README ../README", ""),
        ] {
            let words = words(&blobs, &root, vec![script.to_owned()]).await;
            let of_interest = ["cc", "docker", "nerdctl", "podman", "su", "sudo"];
            let found = of_interest.into_iter().filter(|word| words.contains(*word));
            assert_eq!(found.collect::<Vec<_>>().join(" "), said, "{script}: {words:?}");
        }
    }
}
