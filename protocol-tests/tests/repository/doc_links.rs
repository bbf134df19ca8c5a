//! Checks the links in every Markdown page, and checks that every page named in a message or an
//! alert exists.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use crate::repository::workspace_rules::{files, read, root};

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let (mut checked, mut faults) = (0, Vec::new());
    for page in files("md") {
        for link in links(&read(&page)) {
            checked += 1;
            faults.extend(
                fault(&page, &link).map(|why| format!("{}: {link}: {why}", page.display())),
            );
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
    assert!(checked > 300, "only {checked} links were found");
}

#[test]
fn a_broken_link_is_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let page = dir.path().join("page.md");
    std::fs::write(&page, "# Using `stead run`: 1.0\n```sh\n# Comment\n```\n## Notes\n## Notes")
        .unwrap();
    for good in ["page.md", "#using-stead-run-10", "page.md#notes-1", "https://example.com/#a"] {
        assert_eq!(fault(&page, good), None, "{good}");
    }
    for bad in ["other.md", "#comment", "page.md#notes-2", "https://github.com/steading/steading"] {
        assert!(fault(&page, bad).is_some(), "{bad}");
    }
    assert_eq!(
        links("[a](x.md) ![b](y.png) `[c](z.md)`\n\n[d][e]\n\n[e]: w.md"),
        ["x.md", "y.png", "w.md"]
    );
}

#[test]
fn every_page_and_image_of_the_manual_is_linked() {
    let targets = |page: PathBuf| {
        let links = links(&read(&page)).into_iter();
        links.filter_map(move |link| {
            target(&page, &link).canonicalize().ok().filter(|it| *it != page)
        })
    };
    let linked = BTreeSet::from_iter(files("md").into_iter().flat_map(targets));
    let is_of_manual = |path: &PathBuf| {
        ["ops/docs", "ops/runbooks"].iter().any(|it| path.starts_with(root().join(it)))
    };
    let manual = [files("md"), files("png")].concat().into_iter().filter(is_of_manual);
    let orphans = Vec::from_iter(manual.filter(|it| !linked.contains(&it.canonicalize().unwrap())));
    assert!(orphans.is_empty(), "nothing links to {orphans:#?}");
}

#[test]
fn every_page_that_code_or_an_alert_names_exists() {
    let (mut checked, mut missing) = (0, BTreeSet::new());
    for file in [files("rs"), files("yml"), files("proto")].concat() {
        let text = read(&file);
        let words = text.split(|it: char| !it.is_ascii_alphanumeric() && !"/.-".contains(it));
        let pages = words.map(|word| word.trim_end_matches('.')).filter(|word| {
            ["ops/docs/", "ops/runbooks/"].iter().any(|it| word.starts_with(it))
                && word.ends_with(".md")
        });
        for page in pages {
            checked += 1;
            missing.extend(
                (!root().join(page).exists()).then(|| format!("{}: {page}", file.display())),
            );
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
    assert!(checked > 40, "only {checked} references were found");
}

/// The reason why `link` on `page` is broken, if it is. An external link is reported only if it
/// points to `github.com/steading/`, which does not exist.
fn fault(page: &Path, link: &str) -> Option<&'static str> {
    if link.contains("://") {
        return link.contains("github.com/steading/").then_some("that repository does not exist");
    }
    let target = target(page, link);
    if !target.exists() {
        return Some("there is no such file");
    }
    let (_, anchor) = link.split_once('#')?;
    (!anchors(&read(&target)).contains(anchor)).then_some("there is no such heading")
}

/// The file that `link` on `page` names.
fn target(page: &Path, link: &str) -> PathBuf {
    match link.split('#').next().unwrap_or_default() {
        "" => page.to_owned(),
        file => page.with_file_name(file),
    }
}

fn links(markdown: &str) -> Vec<String> {
    let link = |event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
            Some(dest_url.into())
        }
        _ => None,
    };
    Parser::new_ext(markdown, Options::ENABLE_TABLES).filter_map(link).collect()
}

/// The anchors that GitHub gives to the headings of a page.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let (mut anchors, mut text) = (BTreeSet::new(), String::new());
    for event in Parser::new(markdown) {
        match event {
            Event::Start(Tag::Heading { .. }) => text.clear(),
            Event::Text(part) | Event::Code(part) => text.push_str(&part),
            Event::End(TagEnd::Heading(_)) => {
                let mut slug = text.to_lowercase().replace(' ', "-");
                slug.retain(|it| it.is_alphanumeric() || "-_".contains(it));
                let numbered = (1..).map(|number| format!("{slug}-{number}"));
                let free =
                    [slug.clone()].into_iter().chain(numbered).find(|it| !anchors.contains(it));
                anchors.extend(free);
            }
            _ => (),
        }
    }
    anchors
}
