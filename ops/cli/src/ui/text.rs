//! Formats text for the terminal: tables, line wrapping, times and sizes. Also sanitizes names that
//! come from untrusted workflows.

use std::borrow::Cow;
use std::path::Path;

use jiff::civil::{Date, DateTime};
use jiff::tz::Offset;
use steading_base::now_ms;
use steading_model::parse_duration_s;

use steading_model::Timestamp;
pub use steading_model::counted as count;

/// A table drops optional columns before it truncates cells to fewer characters than this. The
/// value is the width of a timestamp.
const PREFERRED_CELL_CHARS_MIN: usize = 19;

/// Cells are never truncated to fewer characters than this.
const CELL_CHARS_MIN: usize = 8;

/// Replaces control characters with spaces, so that a job or step name cannot move the cursor, ring
/// the bell or start a new line.
pub fn clean(text: &str) -> Cow<'_, str> {
    // Also replace bidirectional controls, which could make one name look like another.
    let bad = |c: char| {
        c.is_control()
            || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{2028}' | '\u{2029}')
    };
    if text.contains(bad) {
        Cow::Owned(text.chars().map(|c| if bad(c) { ' ' } else { c }).collect())
    } else {
        Cow::Borrowed(text)
    }
}

/// Like [`clean`], but keeps line breaks and tabs.
pub fn clean_lines(text: &str) -> String {
    let line = |line: &str| line.split('\t').map(clean).collect::<Vec<_>>().join("\t");
    text.lines().map(|text| line(text) + "\n").collect()
}

/// The width of the terminal behind `stream`, or `usize::MAX` if the stream is not a terminal. Unit
/// tests always get `usize::MAX`, so that their results do not depend on the window size.
pub fn columns(stream: impl std::os::fd::AsFd) -> usize {
    let terminal = terminal_size::terminal_size_of(stream).filter(|_| !cfg!(test));
    terminal.map_or(usize::MAX, |(columns, _)| columns.0.into())
}

/// Wraps lines between words, and indents the continuation lines.
///
/// Text in backticks is never split, so that users can copy it. Source excerpts of the form `3 | …`
/// are not wrapped either.
pub fn wrap_lines(lines: &str, columns: usize) -> String {
    let mut text = String::new();
    for line in lines.split_inclusive('\n') {
        let margin = line.len() - line.trim_start_matches(' ').len() + 2;
        let is_source =
            line.trim_start_matches(|c: char| c == ' ' || c.is_ascii_digit()).starts_with('|');
        let (mut used, mut is_quoted) = (0, false);
        let words = line.split_inclusive(|c| {
            is_quoted ^= c == '`';
            c == ' ' && !is_quoted && !is_source
        });
        for word in words {
            if used > margin && used + width(word.trim_end()) > columns {
                text.truncate(text.trim_end_matches(' ').len());
                text.extend(["\n", &" ".repeat(margin)]);
                used = margin;
            }
            text.push_str(word);
            used += width(word);
        }
    }
    text
}

pub use steading_model::format_duration_ms as duration;

/// Parses a `--since` value into milliseconds since the Unix epoch. The value is a date, a
/// timestamp or a duration before now.
pub fn since_ms(text: &str) -> Result<u64, String> {
    if let Some(seconds) = parse_duration_s(text) {
        return Ok(now_ms().saturating_sub(seconds.saturating_mul(1_000)));
    }
    let time = text.parse::<jiff::Timestamp>().ok().or_else(|| {
        let civil = DateTime::strptime("%Y-%m-%d %H:%M:%S", text)
            .or_else(|_| Date::strptime("%Y-%m-%d", text).map(DateTime::from));
        Offset::UTC.to_timestamp(civil.ok()?).ok()
    });
    time.and_then(|time| u64::try_from(time.as_millisecond()).ok()).ok_or_else(|| {
        "expected a duration (90m, 12h, 7d) or a time (2026-11-21, 2026-11-21T06:31:27Z)".to_owned()
    })
}

/// Formats milliseconds since the Unix epoch as a UTC time, such as `2026-11-21 06:31:27`.
pub fn date(ms: u64) -> String {
    Timestamp::from_ms(ms).date()
}

/// Formats a size in binary units, such as `7 B` or `1.5 KiB`.
pub fn bytes(number: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"];
    if number < 1024 {
        return format!("{number} B");
    }
    let (mut whole, mut rest, mut unit) = (number / 1024, number % 1024, 0);
    while whole >= 1024 && unit + 1 < units.len() {
        (whole, rest, unit) = (whole / 1024, whole % 1024, unit + 1);
    }
    format!("{whole}.{} {}", rest * 10 / 1024, units[unit])
}

/// Builds a table row, and applies [`clean`] to each cell.
pub fn row<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.map(|cell| clean(cell).into_owned()).to_vec()
}

/// Lays out rows in aligned columns. The first row is the header. If stdout is a narrow terminal,
/// the longest cells are truncated, except in the first column.
pub fn table(rows: &[Vec<String>]) -> String {
    table_with_optional_columns(rows, &[])
}

/// Like [`table`], but may omit the columns whose headers are in `optional`. Such a column is
/// omitted if it is empty. If truncation is not enough to fit the terminal, further columns are
/// omitted in the given order.
pub fn table_with_optional_columns(rows: &[Vec<String>], optional: &[&str]) -> String {
    fit_table(rows, optional, columns(std::io::stdout()))
}

fn fit_table(rows: &[Vec<String>], optional: &[&str], terminal_width: usize) -> String {
    let Some((head, body)) = rows.split_first() else { return String::new() };
    let widest = |rows: &[Vec<String>], at: usize| {
        rows.iter().filter_map(|row| row.get(at)).map(|cell| width(cell)).max().unwrap_or(0)
    };
    let count = rows.iter().map(Vec::len).max().unwrap_or(0);
    // The index and width of each column.
    let mut columns: Vec<(usize, usize)> = (0..count).map(|at| (at, widest(rows, at))).collect();
    let optional = optional.iter().filter_map(|name| head.iter().position(|cell| cell == name));
    let (empty, optional): (Vec<usize>, Vec<usize>) =
        optional.partition(|at| widest(body, *at) == 0);
    columns.retain(|(at, _)| !empty.contains(at));
    let cut = |(at, wide): (usize, usize), most: usize| if at == 0 { wide } else { wide.min(most) };
    let fits = |columns: &[(usize, usize)], most: usize| {
        columns.iter().map(|column| cut(*column, most) + 2).sum::<usize>().saturating_sub(2)
            <= terminal_width
    };
    for spared in optional {
        if !fits(&columns, PREFERRED_CELL_CHARS_MIN) {
            columns.retain(|(at, _)| *at != spared);
        }
    }
    let longest = columns.iter().map(|(_, wide)| *wide).max().unwrap_or(0);
    let most = (CELL_CHARS_MIN..=longest).rev().find(|most| fits(&columns, *most));
    let most = most.unwrap_or(CELL_CHARS_MIN);
    let line = |row: &Vec<String>| {
        let cells = columns.iter().map(|column| {
            let (cell, wide) = (row.get(column.0).map_or("", String::as_str), cut(*column, most));
            match width(cell) > wide {
                true => cell.chars().take(wide - 1).chain("…  ".chars()).collect(),
                false => cell.to_owned() + &" ".repeat(wide - width(cell) + 2),
            }
        });
        cells.collect::<String>().trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}

fn width(cell: &str) -> usize {
    cell.chars().count()
}

/// Expands a short branch name to `refs/heads/NAME`. Full refs are returned unchanged.
pub fn full_ref(text: &str) -> String {
    if text.starts_with("refs/") { text.to_owned() } else { format!("refs/heads/{text}") }
}

/// Quotes a word for a POSIX shell if necessary.
pub fn quoted(word: &str) -> String {
    let word = clean(word);
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@%+=,".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.into_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

/// Quotes a path for a POSIX shell if necessary.
pub fn quoted_path(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_accepts_dates_and_times_in_utc() {
        for (text, want_s) in [
            ("1970-01-02", Some(86_400)),
            ("1970-01-02 00:01:05", Some(86_465)),
            ("1970-01-02T00:01:05Z", Some(86_465)),
            ("1970-01-02T01:01:05+01:00", Some(86_465)),
            ("1970-01-02T00:01:05", None),
            ("1969-12-31", None),
            ("1970-02-30", None),
        ] {
            assert_eq!(since_ms(text).ok(), want_s.map(|s: u64| s * 1_000), "{text}");
        }
    }

    #[test]
    fn words_with_shell_metacharacters_are_quoted() {
        for (word, want) in [
            ("build", "build"),
            ("test (linux, 8)", "'test (linux, 8)'"),
            ("it's", "'it'\\''s'"),
            ("", "''"),
        ] {
            assert_eq!(quoted(word), want);
        }
    }

    #[test]
    fn a_name_cannot_move_the_cursor() {
        assert_eq!(clean("build"), "build");
        assert_eq!(clean("a\u{1b}[2Jb\nc\u{202e}d"), "a [2Jb c d");
        assert_eq!(clean("größe ✓"), "größe ✓");
    }

    #[test]
    fn long_lines_wrap_between_words() {
        for (lines, want) in [
            ("fits in ten\n", "fits in ten\n"),
            ("one two three four five", "one two\n  three\n  four five"),
            ("  say `stead run it` now\nok\n", "  say\n    `stead run it`\n    now\nok\n"),
            (" 3 | a line of a source\n", " 3 | a line of a source\n"),
            ("unbreakable-and-long a", "unbreakable-and-long\n  a"),
        ] {
            assert_eq!(wrap_lines(lines, 11), want);
            assert_eq!(wrap_lines(lines, usize::MAX), lines);
        }
    }

    #[test]
    fn times_have_the_unit_that_fits() {
        let table = [
            (0, "0ms"),
            (999, "999ms"),
            (1_000, "1.0s"),
            (1_290, "1.2s"),
            (59_999, "59.9s"),
            (60_000, "1m00s"),
            (184_000, "3m04s"),
            (7_500_000, "2h05m"),
        ];
        for (ms, want) in table {
            assert_eq!(duration(ms), want);
        }
    }

    #[test]
    fn dates_are_in_utc() {
        assert_eq!(date(0), "1970-01-01 00:00:00");
        assert_eq!(date(951_782_400_000), "2000-02-29 00:00:00");
        assert_eq!(date(1_795_242_687_999), "2026-11-21 06:31:27");
    }

    #[test]
    fn sizes_have_the_unit_that_fits() {
        let table = [(7, "7 B"), (1536, "1.5 KiB"), (1 << 20, "1.0 MiB"), (3 << 40, "3.0 TiB")];
        for (number, want) in table {
            assert_eq!(bytes(number), want);
        }
    }

    #[test]
    fn columns_line_up() {
        let rows = [vec!["a".into(), "bb".into()], vec!["ccc".into(), "d".into()]];
        assert_eq!(table(&rows), "a    bb\nccc  d\n");
    }

    #[test]
    fn a_narrow_terminal_gets_cut_cells_and_then_fewer_columns() {
        let (id, long) = ("i".repeat(22), "é".repeat(30));
        let rows = [row(["ID", "NONE", "KIND", "LONG"]), row([&id, "", "spot", &long])];
        for (terminal_width, want) in [
            (60, format!("{id}  spot  {long}")),
            (50, format!("{id}  spot  {}…", "é".repeat(19))),
            (48, format!("{id}  {}…", "é".repeat(23))),
            (40, format!("{id}  {}…", "é".repeat(15))),
            (0, format!("{id}  {}…", "é".repeat(7))),
        ] {
            assert_eq!(
                fit_table(&rows, &["KIND", "NONE"], terminal_width).lines().nth(1),
                Some(&*want),
                "{terminal_width}"
            );
        }
    }
}
