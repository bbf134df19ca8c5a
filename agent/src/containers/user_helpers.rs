//! Hidden subcommands that run inside a container to resolve user names and to change the owner of
//! files.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;
use std::process::ExitCode;

use steading_base::if_exists;

/// The hidden subcommand that recursively changes the owner of directories to the owner of the
/// first directory. An agent that is not root needs it to delete files that root created in a
/// container.
pub(crate) const SUB_COMMAND: &str = "__owner";

/// The hidden subcommand that resolves `NAME`, `UID` or `USER:GROUP` to numeric IDs.
pub(crate) const USER_COMMAND: &str = "__user";

/// Prints the UID, the GID and the supplementary group IDs of the user in the first argument.
/// Further arguments are additional groups.
pub(crate) fn user_main(arguments: &[OsString]) -> ExitCode {
    let arguments: Vec<_> = arguments.iter().map(|it| it.to_string_lossy()).collect();
    let Some((wanted, more)) = arguments.split_first() else { return ExitCode::FAILURE };
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let (users, groups) = (read("/etc/passwd"), read("/etc/group"));
    let Some((user, group)) = resolve_ids(wanted, &users, &groups) else {
        eprintln!("user `{wanted}` not found in the container");
        return ExitCode::FAILURE;
    };
    let mut all = vec![user, group];
    all.extend(groups_of(wanted, &users, &groups));
    for more in more {
        match resolve_ids(&format!("0:{more}"), &users, &groups) {
            Some((_, group)) => all.push(group),
            None => {
                eprintln!("group `{more}` not found in the container");
                return ExitCode::FAILURE;
            }
        }
    }
    println!("{}", all.iter().map(u32::to_string).collect::<Vec<_>>().join(" "));
    ExitCode::SUCCESS
}

/// Returns the groups that list the user as a member. The result is empty for the form
/// `USER:GROUP`.
fn groups_of(wanted: &str, users: &str, groups: &str) -> Vec<u32> {
    let mut names = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let named = names.find(|line| line.get(2) == Some(&wanted));
    let wanted = named.map_or(wanted, |line| line[0]);
    let lines = groups.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let is_member =
        |line: &Vec<&str>| line.get(3).is_some_and(|all| all.split(',').any(|it| it == wanted));
    lines.filter(is_member).filter_map(|line| line.get(2)?.parse().ok()).collect()
}

/// Resolves `USER[:GROUP]` to a UID and GID. `users` and `groups` are the contents of `/etc/passwd`
/// and `/etc/group`.
fn resolve_ids(wanted: &str, users: &str, groups: &str) -> Option<(u32, u32)> {
    let (user, group) = wanted.split_once(':').map_or((wanted, None), |(u, g)| (u, Some(g)));
    let find = |name: &str, lines: &str| {
        let mut lines = lines.lines().map(|line| line.split(':').collect::<Vec<_>>());
        let line = lines.find(|line| line.first() == Some(&name) || line.get(2) == Some(&name))?;
        let number = |at: usize| line.get(at).and_then(|text| text.parse::<u32>().ok());
        Some((number(2)?, number(3)))
    };
    let known = find(user, users);
    let number = known.map(|(number, _)| number).or_else(|| user.parse().ok())?;
    let group = match group {
        Some(group) => {
            find(group, groups).map(|(number, _)| number).or_else(|| group.parse().ok())?
        }
        None => known.and_then(|(_, group)| group).unwrap_or(0),
    };
    Some((number, group))
}

pub(crate) fn main(arguments: &[OsString]) -> ExitCode {
    let Some(first) = arguments.first() else { return ExitCode::FAILURE };
    let given = fs::symlink_metadata(first).and_then(|about| {
        let owner = (about.uid(), about.gid());
        arguments.iter().map(Path::new).try_for_each(|folder| {
            lchown(folder, Some(owner.0), Some(owner.1))?;
            chown_recursively(folder, owner)
        })
    });
    match given {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot change the owner of the job's files: {error}");
            ExitCode::FAILURE
        }
    }
}

fn chown_recursively(folder: &Path, owner: (u32, u32)) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let given = lchown(entry.path(), Some(owner.0), Some(owner.1)).and_then(|()| {
            if entry.file_type()?.is_dir() {
                chown_recursively(&entry.path(), owner)
            } else {
                Ok(())
            }
        });
        // The file may have been deleted in the meantime.
        if_exists(given)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use nix::unistd::geteuid;
    use steading_capabilities::skip;

    use super::*;

    #[test]
    fn users_are_named_as_docker_names_them() {
        let users = "root:x:0:0:root:/root:/bin/sh\napp:x:1000:100::/:\n";
        let groups = "root:x:0:\nwheel:x:10:app\n";
        for (wanted, want) in [
            ("app", Some((1000, 100))),
            ("1000", Some((1000, 100))),
            ("app:wheel", Some((1000, 10))),
            ("7:8", Some((7, 8))),
            ("7", Some((7, 0))),
            ("nobody", None),
            ("app:none", None),
        ] {
            assert_eq!(resolve_ids(wanted, users, groups), want, "{wanted}");
        }
    }

    #[test]
    fn users_are_in_the_groups_that_name_them() {
        let groups = "root:x:0:\nwheel:x:10:me,app\ndocker:x:999:app\napp:x:5:\n";
        let of = |wanted| groups_of(wanted, "app:x:1000:100::/:\n", groups);
        assert_eq!([of("app"), of("1000")], [[10, 999], [10, 999]]);
        assert!(of("app:wheel").is_empty() && of("root").is_empty());
    }

    #[test]
    fn directory_contents_get_the_directorys_owner() {
        if !geteuid().is_root() {
            return skip("root", "only root can change the owner of a file");
        }
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("made")).unwrap();
        fs::write(folder.path().join("made/file"), "").unwrap();
        lchown(folder.path(), Some(4_242), Some(4_243)).unwrap();
        assert_eq!(main(&[folder.path().into()]), ExitCode::SUCCESS);
        let about = fs::metadata(folder.path().join("made/file")).unwrap();
        assert_eq!((about.uid(), about.gid()), (4_242, 4_243));
    }
}
