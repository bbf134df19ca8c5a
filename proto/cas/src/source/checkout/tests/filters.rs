//! Tests checkouts of files that one of the user's Git filters has changed.

use super::*;

#[test]
fn filtered_files_appear_unchanged_without_the_filter() {
    let person = UserClone::new();
    person.git(&[
        "config",
        "filter.lfs.clean",
        "printf 'version https://git-lfs.github.com/spec/v1\\n'",
    ]);
    person.git(&["config", "filter.lfs.smudge", "printf large"]);
    person.commit(".gitattributes", "*.bin filter=lfs -text\n*.bat text eol=crlf\n");
    person.commit("one", "1");
    person.commit("two", "2");
    person.commit("large.bin", "large");
    person.commit("pointer.bin", "version https://git-lfs.github.com/spec/v1\n");
    person.commit("run.bat", "one\r\ntwo\r\n");
    fs::write(person.path("new.bin"), "new and large").unwrap();
    fs::write(person.path("new.bat"), "new\r\n").unwrap();
    let job = person.checkout(Depth::COMMIT);
    assert_eq!(fs::read_to_string(job.path("large.bin")).unwrap(), "large");
    job.git(&["diff", "--exit-code"]);
    fs::write(job.path("large.bin"), "LARGE").unwrap();
    assert_eq!(job.git(&["diff", "--name-only"]), "large.bin", "what a step does to it is seen");
    fs::rename(job.path("two"), job.path("one")).unwrap();
    assert_eq!(job.git(&["diff", "--name-only", "one"]), "one", "of the same size and second");
    job.git(&["fsck", "--strict"]);
}

#[test]
fn decrypted_files_are_never_committed_but_unfiltered_files_are() {
    let person = UserClone::new();
    person.git(&["config", "filter.hide.clean", "tr a-z A-Z"]);
    person.commit(".gitattributes", "*.key filter=hide\n*.note filter=unknown\n");
    person.commit("a.key", "secret");
    person.commit("a.note", "old");
    let job = person.checkout(Depth::COMMIT);
    fs::write(job.path("a.key"), "secret too").unwrap();
    fs::write(job.path("a.note"), "new").unwrap();
    job.git(&["commit", "-qam", "all"]);
    assert_eq!(job.git(&["show", "HEAD:a.key", "HEAD:a.note"]), "SECRETnew");
}
