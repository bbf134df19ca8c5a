//! Checks that no modules import each other in a cycle, at any depth. The modules of a directory
//! can therefore be read in dependency order.
//!
//! A module includes all of its descendants. Using a parent's own items or a child's items is not a
//! cycle. A re-exported item counts as belonging to the module that defines it.
//!
//! The check assumes rustfmt's layout. It does not detect method calls (including calls between
//! files that implement the same type), `type` aliases or inline modules.

use std::collections::{BTreeMap, BTreeSet};

use crate::repository::workspace_rules::{read, root, sources};

/// The crates that must have no import cycles, each with the module depth at which the check
/// starts.
///
/// `coordinator/core` starts one level down, because its top-level modules form a cycle by design:
/// `State` contains every feature's data, and every feature adds methods to `State`.
const ACYCLIC_CRATES: [(&str, usize); 11] = [
    ("agent", 0),
    ("coordinator", 0),
    ("coordinator/core", 1),
    ("coordinator/planner", 0),
    ("coordinator/raft", 0),
    ("ops/cli", 0),
    ("proto", 0),
    ("proto/base", 0),
    ("proto/cas", 0),
    ("proto/model", 0),
    ("proto/workflow", 0),
];

/// Maximum length of a chain of re-exports that the check follows.
const REEXPORTS_MAX: usize = 8;

#[test]
fn modules_have_no_import_cycles() {
    let (sources, mut found) = (sources(), Vec::new());
    for (folder, depth) in ACYCLIC_CRATES {
        let top = root().join(folder).join("src");
        let files = sources.iter().filter_map(|path| Some((path.strip_prefix(&top).ok()?, path)));
        let files = Vec::from_iter(files.map(|(name, path)| (name.to_string_lossy(), read(path))));
        assert!(files.len() > 1, "`{folder}` has no modules");
        let cycles =
            Crate::parse(files.iter().map(|(name, text)| (&**name, &**text))).cycles(depth);
        found.extend(cycles.into_iter().map(|import| format!("{folder}: {import}")));
    }
    assert!(found.is_empty(), "these imports form cycles: {found:#?}");
}

#[test]
fn cycles_are_detected_in_every_import_form() {
    // In each case `x/a.rs` imports `x/b.rs`. The first column is the content of `x/b.rs`.
    let table = [
        ("use super::a::A;", true),
        ("pub(crate) use crate::x::a::{self, A};", true),
        ("use crate::{\n    y::Y,\n    x::{Own, a::A as Other},\n};", true),
        ("fn f() { super::a::f() }", true),
        ("use super::PassedOn;", true),
        ("use crate::FromTheRoot;", true),
        ("use crate::x;\nfn f() { x::a::f() }", true),
        ("#[cfg(test)]\nmod tests {\n}\nuse super::a::A;", true),
        ("use super::z::A;", true),
        ("use super::a::OnlyPassedOn;", true),
        ("#[cfg(test)]\nmod tests {}\nuse super::a::A;\nfn f() {\n}", true),
        ("use super::Own;", false),
        ("use crate::y::Y;", false),
        ("/// See [`super::a::A`].\nfn f(a: std::a::A) {}", false),
        ("#[cfg(test)]\nmod tests {\n    use crate::x::a::A;\n}\n", false),
        ("#[cfg(test)]\nmod below;", false),
    ];
    for (text, goes_round) in table {
        let files = [
            ("lib.rs", "pub use x::PassedOn as FromTheRoot;"),
            ("main.rs", ""),
            ("y.rs", ""),
            ("x/mod.rs", "use a as z;\npub use a::A as PassedOn;\npub struct Own(b::B);"),
            ("x/a.rs", "use super::b::B;\npub use crate::y::OnlyPassedOn;"),
            ("x/b.rs", text),
            ("x/b/below.rs", if text.contains("below") { "use crate::x::a::A;" } else { "" }),
        ];
        let found = Crate::parse(files).cycles(0);
        assert_eq!(found.len(), if goes_round { 2 } else { 0 }, "{text}: {found:?}");
    }
    let far = [
        ("a.rs", ""),
        ("a/deep.rs", "use crate::b::B;"),
        ("b.rs", "use crate::c::C;\nuse crate::e::E;"),
        ("c.rs", "use crate::a::deep::A;"),
        ("d.rs", "use crate::a::A;"),
        ("e.rs", ""),
    ];
    assert_eq!(Crate::parse(far).cycles(0), ["a uses b (B)", "b uses c (C)", "c uses a (A)"]);
}

/// The segments of a Rust path.
type Path = Vec<String>;

/// Maps each non-test module to the paths in its code. A path in a `use` item also has the name
/// under which it is imported.
struct Crate(BTreeMap<Path, Vec<(Path, Option<String>)>>);

impl Crate {
    /// Parses `files`, given as pairs of a path relative to `src` and the file's content.
    fn parse<'a>(files: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let (mut modules, mut of_tests) = (BTreeMap::<Path, Vec<_>>::new(), Vec::new());
        for (file, text) in files {
            let mut module = Vec::from_iter(file.split(['/', '.']).map(str::to_owned));
            module.retain(|part| !["rs", "mod", "lib", "main"].contains(&part.as_str()));
            let mut code = String::new();
            let mut lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            while let Some(mut line) = lines.next() {
                if line == "#[cfg(test)]" || line.starts_with("#[cfg(all(test,") {
                    line = lines.next().unwrap_or_default();
                    match line.split_once("mod ").map(|(_, name)| name.strip_suffix(';')) {
                        Some(Some(name)) => of_tests.push([&module[..], &[name.into()]].concat()),
                        Some(None) if line.ends_with('{') => _ = lines.find(|line| *line == "}"),
                        _ => (),
                    }
                    continue;
                }
                code.extend([line, "\n"]);
            }
            // `lib.rs` and `main.rs` count as one module.
            modules.entry(module).or_default().extend(paths(&code));
        }
        modules.retain(|module, _| !of_tests.iter().any(|tests| module.starts_with(tests)));
        Self(modules)
    }

    /// Returns the imports that are part of a cycle or that connect two cycles.
    fn cycles(&self, depth: usize) -> Vec<String> {
        let mut imports = BTreeMap::<_, BTreeSet<&str>>::new();
        for (module, paths) in &self.0 {
            for (path, _) in paths {
                let name = path.last().map_or("", String::as_str);
                for owner in self.resolve(module, path, REEXPORTS_MAX) {
                    assert!(name != "*", "`{}` hides what it uses behind a `*`", module.join("::"));
                    if let Some(parting) = module.iter().zip(&owner).position(|(a, b)| a != b) {
                        let cut =
                            |path: &Path| path[..path.len().min(parting.max(depth) + 1)].join("::");
                        let pair = (cut(module), cut(&owner));
                        imports.entry(pair).or_default().insert(name);
                    }
                }
            }
        }
        // Repeatedly remove the modules that import no remaining module, or that no remaining
        // module imports.
        loop {
            let (using, used): (BTreeSet<_>, BTreeSet<_>) = imports.keys().cloned().unzip();
            let before = imports.len();
            imports.retain(|(module, other), _| used.contains(module) && using.contains(other));
            if imports.len() == before {
                break;
            }
        }
        let told = imports.into_iter().map(|((module, other), names)| {
            format!("{module} uses {other} ({})", Vec::from_iter(names).join(", "))
        });
        told.collect()
    }

    /// Resolves `path` as written in `module`. Returns the modules of this crate that re-export the
    /// item, and the module that defines it.
    fn resolve(&self, module: &Path, path: &[String], turns: usize) -> Vec<Path> {
        let mut at = module.clone();
        for (index, part) in path.iter().enumerate() {
            let child = [&at[..], std::slice::from_ref(part)].concat();
            match part.as_str() {
                "crate" => at.clear(),
                "super" => drop(at.pop()),
                "self" => (),
                _ if self.0.contains_key(&child) => at = child,
                _ => {
                    let mut names = self.0.get(&at).into_iter().flatten();
                    let from = names.find(|(_, name)| name.as_ref() == Some(part) && turns > 0);
                    let whole = from.map(|(from, _)| [from, &path[index + 1..]].concat());
                    let further = whole.map(|whole| self.resolve(&at, &whole, turns - 1));
                    return (index > 0)
                        .then_some(at)
                        .into_iter()
                        .chain(further.unwrap_or_default())
                        .collect();
                }
            }
        }
        vec![at]
    }
}

/// Returns every path in `code` that has at least two segments or is imported with `as`.
fn paths(code: &str) -> Vec<(Path, Option<String>)> {
    let is_letter = |it: char| it.is_alphanumeric() || it == '_';
    let (mut tokens, mut rest) = (Vec::new(), code.trim_start());
    while let Some(first) = rest.chars().next() {
        let length = match rest.find(|it| !is_letter(it)).unwrap_or(rest.len()) {
            0 if rest.starts_with("::") => 2,
            0 => first.len_utf8(),
            word => word,
        };
        tokens.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    let (mut found, mut rest) = (Vec::new(), &tokens[..]);
    while !rest.is_empty() {
        rest = match rest {
            ["use", tree @ ..] if matches!(tree, [_, "::" | "as", ..]) => {
                add(tree, &[], true, &mut found)
            }
            [word, "::", ..] if word.starts_with(is_letter) => add(rest, &[], false, &mut found),
            _ => &rest[1..],
        };
    }
    found
}

/// Adds the path or braced use tree at the start of `tokens` to `found`. Returns the remaining
/// tokens.
fn add<'a>(
    tokens: &'a [&'a str],
    before: &[String],
    is_use: bool,
    found: &mut Vec<(Path, Option<String>)>,
) -> &'a [&'a str] {
    let with = |part: &str| [before, &[part.to_owned()]].concat();
    let (last, name, rest) = match tokens {
        ["{", ..] => {
            let mut rest = tokens;
            while matches!(rest, ["{" | ",", next, ..] if *next != "}") {
                rest = add(&rest[1..], before, is_use, found);
            }
            // Skip a trailing comma before the closing brace.
            let rest = rest.strip_prefix(&[","]).unwrap_or(rest);
            return rest.get(1..).unwrap_or_default();
        }
        [part, "::", rest @ ..] => return add(rest, &with(part), is_use, found),
        [last, "as", name, rest @ ..] => (*last, *name, rest),
        ["self", rest @ ..] => ("self", before.last().map_or("", String::as_str), rest),
        [last, rest @ ..] => (*last, *last, rest),
        [] => return tokens,
    };
    found.push((with(last), is_use.then(|| name.to_owned())));
    rest
}
