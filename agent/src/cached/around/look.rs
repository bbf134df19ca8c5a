//! How much a folder around the workspace holds, and what of it no step gets.

use std::fs::{self, FileType, Metadata};
use std::io::Read as _;
use std::path::Path;

use steading_cas::fs::name_encoding::{to_os_name, to_tree_name};
use steading_cas::tree::Patterns;
use steading_cas::{Dir, HoleSkippingReader};

use crate::mask::SecretScanner;

/// Most that is copied of one of these folders.
const FILES_MAX: usize = 5_000;
const BYTES_MAX: u64 = 128 << 20;

/// So many times as much may be copied for who needs packages: it takes its time anyway.
const PACKAGES_TIMES: usize = 4;

/// What is in the names of values that let somebody in, as `.npmrc`, `settings.xml` of Maven and many
/// others have them; in small letters. One too many costs a cached step, one too few a secret.
const LETS_IN: [&str; 7] = [
    // Hosts, as bundler names them.
    "__",
    "auth",
    "credential",
    "pass",
    "pwd",
    "secret",
    "token",
];

/// What ends such names: `PrivateKey`, `signing.key`, and how long a value is that is no key of a
/// keyboard.
const ENDS: [&str; 2] = ["_pat", "key"];
const KEY_BYTES_MIN: usize = 12;

/// Folders of what others wrote.
const OF_OTHERS: [&str; 3] = ["node_modules", "site-packages", "vendor"];

/// How such values themselves begin.
const SECRETS: [&str; 10] = [
    " private key-----",
    "basic ",
    "bearer",
    "ghp_",
    "github_pat_",
    "glpat-",
    "npm_",
    "password ",
    "password\t",
    "pypi-",
];

/// Largest file and deepest place of such settings: further down are packages and programs, but
/// where there are none.
const SETTINGS_BYTES_MAX: u64 = 64 << 10;
const SETTINGS_DEPTH_MAX: usize = 4;
const SETTINGS: &str = ".config/";

/// A look at what patterns choose of a folder, before it is copied.
pub(super) struct Look<'a> {
    pub dir: &'a Dir,
    pub patterns: &'a Patterns,
    pub search: &'a SecretScanner,
    /// Most that is copied.
    pub max: Size,
    /// It is a home, where programs keep what lets them in elsewhere.
    pub is_home: bool,
    /// Paths of what holds something masked.
    pub masked: Vec<String>,
    /// Of what is no file, folder or link.
    pub odd: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Size {
    bytes: u64,
    files: usize,
}

impl Size {
    /// Most that is copied of a folder for a step that needs packages, or none.
    pub(super) fn max(has_packages: bool) -> Self {
        let times = if has_packages { PACKAGES_TIMES } else { 1 };
        Self { bytes: BYTES_MAX * times as u64, files: FILES_MAX * times }
    }

    fn is_above(self, max: Self) -> bool {
        self.files > max.files || self.bytes > max.bytes
    }
}

impl Look<'_> {
    /// Which of these entries are too large, the largest first.
    pub(super) fn at_all(&mut self, names: &[String]) -> Vec<String> {
        let mut sizes: Vec<(Size, &String)> = Vec::new();
        for name in names {
            let mut size = Size::default();
            self.at(name, self.patterns.deciding(name), &mut size);
            sizes.push((size, name));
        }
        sizes.sort();
        let (mut all, mut large) = (Size::default(), Vec::new());
        for (size, name) in sizes {
            let (files, bytes) = (all.files + size.files, all.bytes.saturating_add(size.bytes));
            let with = Size { files, bytes };
            if with.is_above(self.max) {
                large.push(name.clone());
            } else {
                all = with;
            }
        }
        large.iter().flat_map(|name| self.chosen(name)).collect()
    }

    /// What is chosen at a path: that, or what is below.
    fn chosen(&self, path: &str) -> Vec<String> {
        if self.patterns.matches(path) {
            return vec![path.to_owned()];
        }
        let listed =
            self.dir.beneath(Path::new(&*to_os_name(path))).and_then(|folder| folder.entries());
        let inner = listed.unwrap_or_default().into_iter();
        let inner =
            inner.map(|(name, _)| format!("{path}/{}", to_tree_name(name.as_encoded_bytes())));
        let led =
            |path: &String| self.patterns.matches(path) || self.patterns.may_match_inside(path);
        inner.filter(led).flat_map(|path| self.chosen(&path)).collect()
    }

    /// Adds up what is chosen at a path, until it is too much. Through no link: what is there is the
    /// job's, whose processes may go on. `deciding`: the pattern that does so about the path.
    fn at(&mut self, path: &str, deciding: Option<usize>, size: &mut Size) {
        let at = to_os_name(path);
        let Ok(about) = fs::symlink_metadata(self.dir.fd_path().join(&*at)) else { return };
        let (kind, is_chosen) = (about.file_type(), self.patterns.is_selected(deciding));
        if is_chosen {
            size.files += 1;
            size.bytes = size.bytes.saturating_add(if kind.is_file() { about.len() } else { 0 });
            if size.is_above(self.max) {
                return;
            }
            if !(kind.is_file() || kind.is_dir() || kind.is_symlink()) {
                return self.odd.push(path.to_owned());
            }
            if self.lets_in(path, &about)
                || !self.search.has_no_secrets() && self.is_masked(path, kind)
            {
                return self.masked.push(path.to_owned());
            }
        }
        if !kind.is_dir() || !self.patterns.may_select_below(path, deciding) {
            return;
        }
        let listed = self.dir.beneath(Path::new(&*at)).and_then(|folder| folder.entries());
        for (name, _) in listed.unwrap_or_default() {
            if size.is_above(self.max) {
                return;
            }
            let path = format!("{path}/{}", to_tree_name(name.as_encoded_bytes()));
            self.at(&path, self.patterns.deciding_below(deciding, &path), size);
        }
    }

    /// Whether these are settings with a password or its like, that nobody masked.
    fn lets_in(&self, path: &str, about: &Metadata) -> bool {
        if !self.is_home
            || !path.starts_with('.')
            || !about.is_file()
            || about.len() > SETTINGS_BYTES_MAX
            || path.split('/').count() > SETTINGS_DEPTH_MAX && !path.starts_with(SETTINGS)
            || path.split('/').any(|name| OF_OTHERS.contains(&name))
        {
            return false;
        }
        // `token`, `credentials.json`: of some there is nothing else in them.
        let name = path.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
        if LETS_IN.iter().any(|part| !part.starts_with('_') && name.contains(part)) {
            return true;
        }
        let mut text = Vec::new();
        let read = self.dir.file(Path::new(&*to_os_name(path)));
        let read = read.and_then(|file| file.take(SETTINGS_BYTES_MAX).read_to_end(&mut text));
        let text = String::from_utf8_lossy(&text).to_ascii_lowercase();
        read.is_err()
            || SECRETS.iter().any(|begin| text.contains(begin))
            || text.lines().any(|line| names_secret(line) || has_login(line))
    }

    fn is_masked(&self, path: &str, kind: FileType) -> bool {
        let at = to_os_name(path);
        let in_file = || {
            let file = self.dir.file(Path::new(&*at));
            file.is_ok_and(|file| {
                self.search.finds_in_file(HoleSkippingReader::new(file)).unwrap_or(true)
            })
        };
        let in_link = || {
            let target = fs::read_link(self.dir.fd_path().join(&*at));
            target.is_ok_and(|target| self.search.finds_in(target.as_os_str().as_encoded_bytes()))
        };
        self.search.finds_in(path.as_bytes())
            || kind.is_file() && in_file()
            || kind.is_symlink() && in_link()
    }
}

/// Whether a line of settings, in small letters, has a value that lets somebody in.
fn names_secret(line: &str) -> bool {
    let names = LETS_IN.iter().chain(&ENDS);
    let found = names.flat_map(|name| line.match_indices(name));
    let mut values = found.filter_map(|(at, name)| {
        let rest = &line[at + name.len()..];
        // `"//registry/:_authToken" "VALUE"`, as Yarn has it.
        let (more, value) = rest.split_once(['=', ':', '>']).or_else(|| rest.split_once("\" "))?;
        let value = value.trim_matches([' ', '\t', '"', '\'', ',', ';']);
        // Nothing follows the end of an element; elsewhere it may be on the next line.
        let ends = line[..at].rfind('<').is_some_and(|from| line[from..].starts_with("</"));
        let is_end = more.trim_matches([' ', '\t', '"']).is_empty();
        // Where an element ends its value is over.
        let is_other = more.contains("</")
            || ends && value.is_empty()
            || ENDS.contains(&name) && !(is_end && value.len() >= KEY_BYTES_MIN);
        (!is_other).then_some(value)
    });
    // `<password>${env.GITHUB_TOKEN}</password>`, and `$TOKEN`, but not `$2b$10$…`.
    let is_said_elsewhere = |value: &str| {
        let name = value.strip_prefix('$');
        name.is_some_and(|name| name.starts_with('{') || !name.contains(|c: char| !is_of_name(c)))
    };
    let is_none = |value: &str| ["true", "false", "null"].contains(&value);
    values.any(|value| !is_said_elsewhere(value) && !is_none(value))
}

fn is_of_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Whether a line has an address with who somebody is there: `https://name:password@host`.
fn has_login(line: &str) -> bool {
    line.split("://").skip(1).any(|rest| {
        let host = rest.split(['/', ' ', '"', '\'', '<']).next().unwrap_or_default();
        host.split_once('@').is_some_and(|(who, _)| who != "git")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mask::Secrets;

    #[test]
    fn settings_that_let_somebody_in_are_not_copied() {
        let home = tempfile::tempdir().unwrap();
        for (path, text) in [
            (".npmrc", "//registry/:_authToken=x"),
            (".config/pypoetry/auth.toml", "[http-basic.a]\npassword = 1234"),
            (".config/pip/pip.conf", "index-url = https://me:x@host/simple"),
            (".config/tool/token", "1234"),
            (".config/a/b/c/d.json", "{\"auths\": {\"host\": {\"auth\": \"1234\"}}}"),
            (".local/share/tool/auth.json", "{}"),
            (".config/vault", "hash: '$2b$10$x'\npassword: '$2b$10$x'"),
            (".config/plain", "password: $TOKEN\nkeywords: many of them\nkey: ctrl+c"),
            (".config/wireguard", "PrivateKey = 0123456789abcdef"),
            (".config/below", "token:\n  1234"),
            (".config/two", "{\"key_id\": \"a\", \"api_key\": \"0123456789abcdef\"}"),
            (".yarn1rc", "\"//registry/:_authToken\" \"1234\""),
            (".m2/settings.xml", "<password>${env.GITHUB_TOKEN}</password>"),
            (".yarnrc", "always-auth true\nalways-auth=true"),
            (".gitconfig", "[user]\nname = me\n[url \"ssh://git@host/\"]"),
            (".local/share/tool/lib/login.js", "password = 'x'"),
            ("notes", "password = 'x'"),
        ] {
            let file = home.path().join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        let (dir, search) = (Dir::open(home.path()).unwrap(), Secrets::default().search());
        let mut look = Look {
            dir: &dir,
            patterns: &Patterns::all(),
            search: &search,
            max: Size::max(false),
            is_home: true,
            masked: Vec::new(),
            odd: Vec::new(),
        };
        let names =
            [".npmrc", ".config", ".m2", ".yarnrc", ".yarn1rc", ".gitconfig", ".local", "notes"];
        let names = names.map(str::to_owned);
        assert!(look.at_all(&names).is_empty());
        look.masked.sort();
        let masked = [
            ".config/a/b/c/d.json",
            ".config/below",
            ".config/pip/pip.conf",
            ".config/pypoetry/auth.toml",
            ".config/tool/token",
            ".config/two",
            ".config/vault",
            ".config/wireguard",
            ".local/share/tool/auth.json",
            ".npmrc",
            ".yarn1rc",
        ];
        assert_eq!(look.masked, masked);
    }
}
