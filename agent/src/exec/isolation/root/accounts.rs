//! The user and group databases of a job.

use std::fs;
use std::io;
use std::path::PathBuf;

use nix::unistd::{User, getegid, geteuid};
use steading_base::if_exists;

use crate::exec::isolation::spec::{Root, Spec};

/// The name of the steps' user, unless steps run as the agent's user.
const USER: &str = "runner";

const USERS: &str = "/etc/passwd";
const GROUPS: &str = "/etc/group";
const PASSWORDS: &str = "/etc/shadow";

/// Returns the host's databases, with an entry for the steps' user that has the job's home
/// directory. Root keeps its entry, because its steps may want to edit the real files.
pub(super) fn files(spec: &Spec) -> io::Result<Vec<(PathBuf, String)>> {
    let (uid, gid) = spec.view.user.unwrap_or((geteuid().as_raw(), getegid().as_raw()));
    let Some(home) = spec.view.home.as_ref().filter(|_| uid != 0) else { return Ok(Vec::new()) };
    let read = |path| {
        let bytes = if_exists(fs::read(path))?.unwrap_or_default();
        io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let own = spec.view.user.is_none().then(|| User::from_uid(uid.into()).ok().flatten()).flatten();
    let (name, shell) = own.map_or((USER.to_owned(), "/bin/sh".into()), |it| (it.name, it.shell));
    let entry = format!("{name}:x:{uid}:{gid}::{}:{}", home.display(), shell.display());
    let users = with_entry(&read(USERS)?, &entry);

    let mut files = Vec::new();
    let groups = read(GROUPS)?;
    if !groups.lines().any(|line| id_of(line) == Some(&gid.to_string())) {
        // The group has the user's name, so that `chown $USER:$USER` works.
        files.push((GROUPS.into(), with_entry(&groups, &format!("{name}:x:{gid}:"))));
    }
    if matches!(spec.root, Root::Disposable(_)) {
        // The host's passwords are hidden, but `su` and `useradd` need an entry for every user.
        let names = users.lines().filter_map(|line| Some(line.split_once(':')?.0));
        let locked = names.map(|name| format!("{name}:*:::::::\n"));
        files.push((PASSWORDS.into(), locked.collect()));
    }
    files.push((USERS.into(), users));
    Ok(files)
}

/// Appends `entry` to a database, in place of any entry with the same name or ID.
fn with_entry(database: &str, entry: &str) -> String {
    let name_of = |line: &str| line.split(':').next().map(str::to_owned);
    let differs = |line: &&str| id_of(line) != id_of(entry) && name_of(line) != name_of(entry);
    database.lines().filter(differs).chain([entry]).flat_map(|line| [line, "\n"]).collect()
}

fn id_of(line: &str) -> Option<&str> {
    line.split(':').nth(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_entry_replaces_those_with_its_name_or_id() {
        let database = "root:x:0:\nrunner:x:1001:\nother:x:70000:";
        assert_eq!(with_entry(database, "runner:x:70000:"), "root:x:0:\nrunner:x:70000:\n");
    }
}
