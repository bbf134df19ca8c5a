//! Renders step summaries, which are untrusted Markdown, as safe HTML. Only an allowlist of raw
//! HTML tags is kept, and those tags are rewritten without attributes.

use maud::Html;
use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag, TagEnd};
use steading_model::limits::truncate_utf8;

/// The allowed tags: those that `core.summary` in the Actions toolkit generates, and common
/// hand-written tags.
const TAGS: [&str; 27] = [
    "b",
    "blockquote",
    "br",
    "code",
    "details",
    "em",
    "h1",
    "h2",
    "h3",
    "h4",
    "hr",
    "i",
    "kbd",
    "li",
    "ol",
    "p",
    "pre",
    "strong",
    "sub",
    "summary",
    "sup",
    "table",
    "tbody",
    "td",
    "th",
    "tr",
    "ul",
];

/// Maximum rendered size of a job's summary, in bytes of Markdown. Tables are disabled if they
/// could exceed `CELLS_MAX`.
const BYTES_MAX: usize = 256 << 10;
const CELLS_MAX: usize = 100_000;

/// Maximum nesting depth of raw HTML tags.
const OPEN_MAX: usize = 32;

/// Whether `url` uses HTTP or HTTPS, the only schemes allowed in links that a job produces.
pub(super) fn is_web(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("http://")
}

pub(super) fn render(text: &str) -> Html {
    let (mut open, is_cut, text) =
        (Vec::new(), text.len() > BYTES_MAX, truncate_utf8(text, BYTES_MAX));
    // Estimate the number of table cells. Short rows are padded, so a small input can produce a
    // huge table.
    let columns = text.split(['\n', '\r']).map(|line| line.matches('|').count()).max().unwrap_or(0);
    let mut options = Options::ENABLE_STRIKETHROUGH | Options::ENABLE_TASKLISTS;
    options.set(Options::ENABLE_TABLES, columns * text.split(['\n', '\r']).count() <= CELLS_MAX);
    let events = Parser::new_ext(text, options).map(|event| match event {
        Event::Html(html) | Event::InlineHtml(html) => {
            Event::Html(sanitize_html(&html, &mut open).into())
        }
        // Turn images into links, because loading an image would reveal to its server who views the
        // page and when.
        Event::Start(
            Tag::Link { link_type, dest_url, title, id }
            | Tag::Image { link_type, dest_url, title, id },
        ) => Event::Start(Tag::Link {
            link_type,
            dest_url: if is_web(&dest_url) { dest_url } else { "#summary".into() },
            title,
            id,
        }),
        Event::End(TagEnd::Image) => Event::End(TagEnd::Link),
        Event::Start(Tag::Heading { level, id, classes, attrs }) => {
            Event::Start(Tag::Heading { level: demote_heading(level), id, classes, attrs })
        }
        Event::End(TagEnd::Heading(level)) => Event::End(TagEnd::Heading(demote_heading(level))),
        // Drop column alignment, which needs inline styles that the content security policy
        // forbids.
        Event::Start(Tag::Table(_)) => Event::Start(Tag::Table(Vec::new())),
        // Use text instead of a checkbox, which would have no label for screen readers.
        Event::TaskListMarker(done) => Event::Text(if done { "☑ " } else { "☐ " }.into()),
        other => other,
    });
    let mut html = String::new();
    pulldown_cmark::html::push_html(&mut html, events);
    html.extend(open.into_iter().rev().map(|tag| format!("</{tag}>")));
    html.extend(is_cut.then_some(
        "<p>This summary is truncated. Run <code>stead summary</code> to see all of it.</p>",
    ));
    Html::from_already_escaped(html)
}

/// Demotes a heading by two levels, because the page itself uses `h1` and `h2`.
fn demote_heading(level: HeadingLevel) -> HeadingLevel {
    HeadingLevel::try_from(level as usize + 2).unwrap_or(HeadingLevel::H6)
}

/// Sanitizes raw HTML. Allowed [`TAGS`] are rewritten, other tags are removed, and any remaining
/// `<` is escaped. `open` tracks the unclosed tags.
fn sanitize_html(html: &str, open: &mut Vec<&'static str>) -> String {
    let mut pieces = html.split('<');
    let mut out = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let Some((tag, text)) = piece
            .split_once('>')
            .filter(|_| piece.starts_with(|c: char| c.is_ascii_alphabetic() || "/!".contains(c)))
        else {
            out.extend(["&lt;", piece]);
            continue;
        };
        let name = tag.trim_start_matches('/').split([' ', '/', '\n']).next().unwrap_or_default();
        let known = TAGS.iter().find(|it| it.eq_ignore_ascii_case(name));
        match known.map(|name| if matches!(*name, "h1" | "h2") { "h3" } else { name }) {
            Some(name @ ("br" | "hr")) => out.extend(["<", name, ">"]),
            Some(name) if tag.starts_with('/') => {
                out.extend(open.pop_if(|last| *last == name).map(|_| format!("</{name}>")))
            }
            Some(name) if open.len() < OPEN_MAX => {
                open.push(name);
                out.extend(["<", name, ">"]);
            }
            Some(_) | None => (),
        }
        out.push_str(text);
    }
    out
}

#[cfg(test)]
mod tests {
    #[test]
    fn keeps_tables_and_links_but_removes_active_content() {
        for (text, want) in [
            ("# A *b*", "<h3>A <em>b</em></h3>"),
            (
                "<table><tr><td class=x>1 &amp; 2</td></tr>",
                "<table><tr><td>1 &amp; 2</td></tr></table>",
            ),
            ("- [x] a\n- [ ] b", "<ul>\n<li>☑ a</li>\n<li>☐ b</li>\n</ul>"),
            ("</div></table><marquee>a", "a"),
            (
                "![b](https://example.com/a.png) [c](file:a)",
                "<p><a href=\"https://example.com/a.png\">b</a> <a href=\"#summary\">c</a></p>",
            ),
        ] {
            assert_eq!(super::render(text).into_string().trim_end(), want);
        }
    }

    #[test]
    fn rendered_summary_size_is_bounded() {
        let table =
            format!("{}|\n{}|\n{}\n", "|a".repeat(300), "|-".repeat(300), "x\n".repeat(300));
        for table in [table.replace('\n', "\r"), table] {
            assert!(super::render(&table.repeat(500)).into_string().len() < 2 * super::BYTES_MAX);
        }
        assert!(
            super::render("<td>a < b and c > d</td>").into_string().contains("a &lt; b and c > d")
        );
    }
}
