//! The retention policy for backups, modelled on restic.
//!
//! The newest backup is kept from each of the last 24 hours, 30 days, 12 weeks and 12 months *that
//! have a backup* (in UTC, with weeks starting on Monday). The policy never reads the clock, so
//! neither a wrong clock nor a long gap can delete the last backups.

use std::collections::BTreeSet;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

pub(super) type BackupTime = Timestamp;

/// Maps a time in UTC to a key that identifies its hour, day, week or month.
type Period = fn(DateTime) -> (i16, i16, i8);

/// For each kind of period, the number of periods from which one backup is kept.
const RETENTION_PERIODS: [(usize, Period); 4] = [
    (24, |at| (at.year(), at.day_of_year(), at.hour())),
    (30, |at| (at.year(), at.day_of_year(), 0)),
    (12, |at| (at.date().iso_week_date().year(), 0, at.date().iso_week_date().week())),
    (12, |at| (at.year(), 0, at.month())),
];

/// Returns the backups to keep: at most 78, always including the newest.
pub(super) fn backups_to_keep(all: &BTreeSet<BackupTime>) -> BTreeSet<BackupTime> {
    let newest_of_each = |(count, period): (usize, Period)| {
        let mut seen = BTreeSet::new();
        all.iter()
            .rev()
            .filter(move |at| seen.insert(period(TimeZone::UTC.to_datetime(**at))))
            .take(count)
    };
    RETENTION_PERIODS.into_iter().flat_map(newest_of_each).copied().collect()
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn keeps_newest_backup_of_each_hour_day_week_and_month() {
        // Hourly backups for the 400 days up to Wednesday, 2027-01-13.
        let all: BTreeSet<BackupTime> = (0..400 * 24)
            .map(|hours| at("2027-01-13T10:00") - SignedDuration::from_hours(hours))
            .collect();
        let stay = backups_to_keep(&all);
        for (time, stays, why) in [
            ("2027-01-13T10:00", true, "the newest"),
            ("2027-01-12T11:00", true, "the 24th hour"),
            ("2027-01-12T10:00", false, "the 25th hour"),
            ("2027-01-11T23:00", true, "the last of its day"),
            ("2027-01-11T22:00", false, "not the last of its day"),
            ("2026-12-15T23:00", true, "the 30th day"),
            ("2026-12-14T23:00", false, "the 31st day, a Monday"),
            ("2026-12-13T23:00", true, "a Sunday"),
            ("2026-11-01T23:00", true, "the 12th week, with one that spans two years"),
            ("2026-10-25T23:00", false, "the 13th week"),
            ("2026-10-31T23:00", true, "the last of its month"),
            ("2026-02-28T23:00", true, "the 12th month"),
            ("2026-01-31T23:00", false, "the 13th month"),
        ] {
            assert_eq!(stay.contains(&at(time)), stays, "{time}: {why}");
        }
        assert_eq!(stay.len(), 24 + 28 + 7 + 10);

        // Pruning after every backup, as in production, gives the same result.
        let hour_by_hour = all.iter().fold(BTreeSet::new(), |mut so_far, next| {
            so_far.insert(*next);
            backups_to_keep(&so_far)
        });
        assert_eq!(hour_by_hour, stay);
    }

    #[test]
    fn long_gap_does_not_expire_old_backups() {
        let [old, same_hour, next_hour, new] =
            ["2020-05-05T05:00", "2020-05-05T05:59", "2020-05-05T06:00", "2027-01-01T00:00"]
                .map(at);
        let all = BTreeSet::from([old, same_hour, next_hour, new]);
        assert_eq!(backups_to_keep(&all), BTreeSet::from([same_hour, next_hour, new]));
        assert_eq!(backups_to_keep(&BTreeSet::new()), BTreeSet::new());
    }

    fn at(minute: &str) -> BackupTime {
        format!("{minute}:00Z").parse().unwrap()
    }
}
