//! Tests appending to live logs, resuming after a restart, truncation when space is short, and
//! cleanup.

use super::*;

const RUN: RunId = RunId::from_counter(1);
const WORK: Work = Work { job: JobId::from_counter(2), attempt: 1 };

#[test]
fn append_writes_only_new_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let logs = Logs::open(dir.path(), Disk::unwatched()).unwrap();
    // Each case is the offset, the data and the expected acknowledgement.
    for (offset, data, want) in
        [(0, "hello ", 6), (0, "hello w", 7), (3, "lo", 7), (9, "beyond", 7), (7, "orld", 11)]
    {
        let got = logs.append(RUN, WORK, 0, offset, data.as_bytes(), false).unwrap();
        assert_eq!(got, want, "{data:?} at {offset}");
    }
    assert_eq!(logs.read(RUN, WORK, 0, 0, 100).unwrap(), b"hello world");
    assert_eq!(logs.read(RUN, WORK, 0, 6, 3).unwrap(), b"wor");
    assert_eq!(logs.read(RUN, WORK, 1, 0, 3).unwrap(), b"");
}

#[test]
fn stream_resumes_at_end_of_file_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let logs = Logs::open(dir.path(), Disk::unwatched()).unwrap();
    logs.append(RUN, WORK, 3, 0, b"abc", false).unwrap();
    let logs = Logs::open(dir.path(), Disk::unwatched()).unwrap();
    assert_eq!(logs.append(RUN, WORK, 3, 5, b"f", false).unwrap(), 3);
    assert_eq!(logs.append(RUN, WORK, 3, 2, b"cdef", true).unwrap(), 6);
    assert_eq!(logs.read(RUN, WORK, 3, 0, 100).unwrap(), b"abcdef");
    assert_eq!(logs.streams(RUN, WORK).unwrap(), [(3, 6)]);
}

#[test]
fn follower_is_woken_by_appends_and_by_finish() {
    let dir = tempfile::tempdir().unwrap();
    let logs = Logs::open(dir.path(), Disk::unwatched()).unwrap();
    let mut follower = logs.follow(WORK);
    logs.append(RUN, WORK, 0, 0, b"a", false).unwrap();
    assert!(follower.has_changed().unwrap());
    follower.mark_unchanged();
    logs.finish(WORK, &BTreeMap::new()).unwrap();
    // The reader must be woken, by either a final change or a closed channel.
    assert!(follower.has_changed().is_err() || follower.borrow_and_update().ge(&2));
}

#[test]
fn out_of_range_stream_numbers_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let logs = Logs::open(dir.path(), Disk::unwatched()).unwrap();
    for (stream, good) in
        [(0, true), (3_000, true), (3_001, false), (JOB_LOG_STREAM, true), (u32::MAX, false)]
    {
        let taken = logs.append(RUN, WORK, stream, 0, b"x", false);
        assert_eq!(taken.is_ok(), good, "stream {stream}");
    }
}

#[test]
fn attempts_with_logs_can_be_listed_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let logs = Logs::open(dir.path(), Disk::unwatched()).unwrap();
    let next = Work { attempt: 2, ..WORK };
    for work in [WORK, next] {
        logs.append(RUN, work, 0, 0, b"x", false).unwrap();
    }
    assert_eq!(logs.take_written(), [(RUN, WORK), (RUN, next)].into());
    assert_eq!(logs.take_written(), [].into());
    logs.remove(RUN, WORK, |stream, len| (stream, len) == (0, 1)).unwrap();
    let logs = Logs::open(dir.path(), Disk::unwatched()).unwrap();
    assert_eq!(logs.attempts().unwrap(), [(RUN, next)].into());
    logs.remove(RUN, next, |_, len| len > 1).unwrap();
    assert_eq!(logs.streams(RUN, next).unwrap(), [(0, 1)], "it is nowhere else");
    logs.remove_run(RUN).unwrap();
    assert_eq!(logs.attempts().unwrap(), [].into());
}

#[test]
fn a_runaway_stream_is_truncated_leaves_space_for_others_and_catches_up() {
    let dir = tempfile::tempdir().unwrap();
    let open = |bytes_max| Logs::bounded(dir.path(), bytes_max, Disk::unwatched()).unwrap();
    let append = |logs: &Logs, stream, offset, data: &str| {
        logs.append(RUN, WORK, stream, offset, data.as_bytes(), false).unwrap()
    };
    let logs = open(8);
    // Dropped bytes are acknowledged, so that the agent does not resend them forever.
    assert_eq!(append(&logs, 0, 0, "runaway"), 7);
    assert_eq!(append(&logs, 0, 7, " step"), 12);
    assert!(!logs.is_half_full());
    assert_eq!(append(&logs, 1, 0, "ok"), 2);
    assert!(logs.is_half_full());
    assert_eq!(logs.streams(RUN, WORK).unwrap(), [(0, 4), (1, 2)]);
    assert_eq!([0, 1].map(|stream| logs.is_truncated(RUN, WORK, stream)), [true, false]);

    // There is space again, but too little for the gap.
    assert_eq!(append(&open(16), 0, 12, "!"), 13);
    let logs = open(64);
    assert_eq!(append(&logs, 0, 13, "!"), 4);
    assert_eq!(append(&logs, 0, 4, "way"), 7);
    assert!(logs.is_truncated(RUN, WORK, 0));
    assert_eq!(append(&logs, 0, 7, " step!!"), 14);
    assert!(!logs.is_truncated(RUN, WORK, 0));
    assert_eq!(logs.read(RUN, WORK, 0, 0, 100).unwrap(), b"runaway step!!");
}

#[test]
fn removing_a_run_deletes_its_logs() {
    let dir = tempfile::tempdir().unwrap();
    let logs = Logs::open(dir.path(), Disk::unwatched()).unwrap();
    logs.append(RUN, WORK, 0, 0, b"x", false).unwrap();
    assert_eq!(logs.runs().unwrap(), [RUN]);
    logs.remove_run(RUN).unwrap();
    logs.remove_run(RUN).unwrap();
    assert_eq!(logs.runs().unwrap(), []);
}
