//! Reduces system files such as `/etc/passwd` and `/etc/ld.so.cache` to the entries that belong in
//! a step's cache key.
//!
//! The C library reads these tables in almost every process, but they differ between any two
//! machines. Without this reduction, agents could not share results.

use std::collections::HashSet;
use std::io::{self, Read as _};

use super::interpreter::number;
use super::job_files::JobFiles;

/// Maximum size of a table that is reduced, in bytes.
const TABLE_BYTES_MAX: u64 = 16 << 20;

/// The layout of the dynamic loader's index, from glibc's `dl-cache.h`.
const INDEX_MAGIC: &[u8] = b"glibc-ld.so.cache1.1";
const INDEX_HEADER_BYTES: usize = 48;
const INDEX_ENTRY_BYTES: usize = 24;

/// Returns the part of the file at `path` that belongs in the cache key, or `None` if the whole
/// file does. `names` returns the last component of every path that the step used.
pub(super) fn reduce<'a>(
    files: &JobFiles,
    path: &str,
    names: impl FnOnce() -> HashSet<&'a str>,
) -> io::Result<Option<Vec<u8>>> {
    if !matches!(path, "/etc/ld.so.cache" | "/etc/passwd" | "/etc/group" | "/etc/hosts") {
        return Ok(None);
    }
    let Some((file, stat)) = files.open(path)?.filter(|it| it.1.size <= TABLE_BYTES_MAX) else {
        return Ok(None);
    };
    let mut table = Vec::new();
    file.take(stat.size).read_to_end(&mut table)?;
    let text = || String::from_utf8_lossy(&table);
    Ok(match path {
        "/etc/ld.so.cache" => used_libraries(&table, &names()),
        "/etc/passwd" => Some(without_line(&text(), ':', &files.user.0.to_string())),
        "/etc/group" => Some(without_line(&text(), ':', &files.user.1.to_string())),
        _ => {
            let machine = nix::unistd::gethostname()?;
            Some(without_line(&text().replace('\t', " "), ' ', &machine.to_string_lossy()))
        }
    })
}

/// Drops the lines that have `identity` as a field. Those lines describe the job's own user, group
/// or machine.
fn without_line(table: &str, separator: char, identity: &str) -> Vec<u8> {
    let others = table.lines().filter(|line| line.split(separator).all(|field| field != identity));
    others.flat_map(|line| [line, "\n"]).collect::<String>().into_bytes()
}

/// Returns the entries of `ld.so.cache` for the libraries that the step looked for. `names`
/// includes every such library, because the dynamic loader tries to open a path that ends in the
/// library's name whether or not the name is in `ld.so.cache`.
fn used_libraries(index: &[u8], names: &HashSet<&str>) -> Option<Vec<u8>> {
    // `ldconfig` can print the whole index, so a step that uses it depends on every entry.
    if !index.starts_with(INDEX_MAGIC) || names.contains("ldconfig") {
        return None;
    }
    let string = |entry: &[u8], field| {
        let text = index.get(number(entry, field, 4)? as usize..)?;
        std::ffi::CStr::from_bytes_until_nul(text).ok()?.to_str().ok()
    };
    let count = number(index, INDEX_MAGIC.len(), 4)? as usize;
    let mut used = Vec::new();
    for entry in index.get(INDEX_HEADER_BYTES..)?.chunks(INDEX_ENTRY_BYTES).take(count) {
        if names.contains(string(entry, 4)?) {
            used.extend([&entry[..4], string(entry, 8)?.as_bytes(), b"\0"].concat());
        }
    }
    Some(used)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(libraries: &[(&str, &str)]) -> Vec<u8> {
        let mut bytes = [INDEX_MAGIC, &(libraries.len() as u32).to_le_bytes()].concat();
        bytes.resize(INDEX_HEADER_BYTES, 0);
        let (start, mut strings) = (bytes.len() + libraries.len() * INDEX_ENTRY_BYTES, Vec::new());
        for (name, path) in libraries {
            let [name, path] = [name, path].map(|text| {
                let offset = (start + strings.len()) as u32;
                strings.extend(text.bytes().chain([0]));
                offset
            });
            bytes.extend([0, name, path, 0, 0, 0].map(u32::to_le_bytes).as_flattened());
        }
        [bytes, strings].concat()
    }

    #[test]
    fn only_libraries_that_the_step_looked_for_count() {
        let used = |libraries| used_libraries(&index(libraries), &HashSet::from(["libz.so.1"]));
        let plain = used(&[("libz.so.1", "/lib/libz.so.1")]).unwrap();
        let extra = [("liba.so.1", "/lib/liba.so.1"), ("libz.so.1", "/lib/libz.so.1")];
        assert_eq!(used(&extra).unwrap(), plain);
        assert_ne!(used(&[("libz.so.1", "/usr/local/lib/libz.so.1")]).unwrap(), plain);
        assert_ne!(used(&[]).unwrap(), plain);
    }
}
