//! Deployment freezes.
//!
//! # Design
//!
//! - Whether a given minute is frozen depends on the local time in the freeze's time zone. When
//!   daylight saving time changes, a repeated hour is frozen both times and a skipped hour needs no
//!   special rule.
//! - The state machine (`apply`) does not evaluate freezes, because coordinators may have different
//!   time zone data. The leader evaluates the freezes and proposes the time until which an
//!   environment accepts deployments.
//! - The timestamps in the Raft log never go backward, so the log's time stops advancing while it
//!   is ahead of the leader's clock. During that period, an environment is frozen if either the
//!   log's time or the leader's clock falls in a freeze.

use jiff::civil::{DateTime, Time, Weekday};
use jiff::fmt::strtime;
use jiff::tz::TimeZone;
use steading_model::Timestamp;

use crate::util::time_zone;

const MINUTE_MS: u64 = 60_000;
const DAY_MINUTES: i64 = 24 * 60;

/// How far ahead the leader evaluates freezes.
pub(super) const AHEAD_MS: u64 = 60 * MINUTE_MS;

/// A freeze period, including `from` and excluding `until`. Both count minutes since midnight,
/// since Monday or since 1970, depending on `kind`.
pub(crate) struct FreezeWindow {
    kind: Kind,
    from: i64,
    until: i64,
    zone: TimeZone,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Daily,
    Weekly,
    Once,
}

impl FreezeWindow {
    pub(crate) fn read(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "invalid deployment freeze `{text}`: expected `Fri 16:00 - Mon 07:00`, `22:00 - \
                 06:00` or `2026-12-23 00:00 - 2027-01-04 08:00`, optionally followed by a time \
                 zone such as `Europe/Paris`"
            )
        };
        let (from, rest) = text.split_once(" - ").ok_or_else(wrong)?;
        let (until, zone) = match rest.trim().rsplit_once(' ') {
            Some((until, zone)) if !zone.contains(':') => (until, time_zone::named(zone)?),
            _ => (rest, TimeZone::UTC),
        };
        match parse_time(from.trim()).zip(parse_time(until.trim())).ok_or_else(wrong)? {
            ((kind, from), (other, until))
                if kind == other && (from < until || from > until && kind != Kind::Once) =>
            {
                Ok(Self { kind, from, until, zone })
            }
            _ => Err(wrong()),
        }
    }

    fn contains(&self, ms: u64) -> bool {
        let Ok(now) = jiff::Timestamp::from_millisecond(ms as i64) else { return true };
        let local = self.zone.to_datetime(now);
        let minute = match self.kind {
            Kind::Daily => minute_of_day(local.time()),
            Kind::Weekly => minute_of_week(local.weekday(), local.time()),
            Kind::Once => minutes_since_1970(local),
        };
        if self.from < self.until {
            (self.from..self.until).contains(&minute)
        } else {
            !(self.until..self.from).contains(&minute)
        }
    }
}

/// Returns the start of the next freeze, looking at most `AHEAD_MS` ahead. Returns `None` if a
/// freeze is in effect or cannot be parsed.
pub(super) fn open_until(closed: &[String], now: Timestamp) -> Option<Timestamp> {
    let windows: Vec<FreezeWindow> =
        closed.iter().map(|it| FreezeWindow::read(it).ok()).collect::<Option<_>>()?;
    let first = now.as_ms() / MINUTE_MS * MINUTE_MS;
    let mut minutes = (first..first + AHEAD_MS).step_by(MINUTE_MS as usize);
    let until =
        minutes.find(|ms| windows.iter().any(|it| it.contains(*ms))).unwrap_or(first + AHEAD_MS);
    (until > first).then(|| Timestamp::from_ms(until))
}

fn parse_time(text: &str) -> Option<(Kind, i64)> {
    if let Ok(once) = DateTime::strptime("%Y-%m-%d %H:%M", text) {
        return Some((Kind::Once, minutes_since_1970(once)));
    }
    let time = |text: &str| Time::strptime("%H:%M", text).ok();
    let Some((day, rest)) = text.split_once(' ') else {
        return Some((Kind::Daily, minute_of_day(time(text)?)));
    };
    // Accept both `Fri` and `Friday`.
    let day = strtime::parse("%a", day).or_else(|_| strtime::parse("%A", day)).ok()?.weekday()?;
    Some((Kind::Weekly, minute_of_week(day, time(rest)?)))
}

fn minute_of_day(time: Time) -> i64 {
    i64::from(time.hour()) * 60 + i64::from(time.minute())
}

fn minute_of_week(day: Weekday, time: Time) -> i64 {
    i64::from(day.to_monday_zero_offset()) * DAY_MINUTES + minute_of_day(time)
}

fn minutes_since_1970(local: DateTime) -> i64 {
    local.duration_since(DateTime::constant(1970, 1, 1, 0, 0, 0, 0)).as_secs() / 60
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freeze_follows_local_time_in_its_zone() {
        let weekend = "Fri 16:00 - Mon 07:00 Europe/Paris";
        // (freeze, current time, expected start of the next freeze), with times in UTC
        for (closed, now, want) in [
            (weekend, "2026-03-27 14:30", Some("2026-03-27 15:00")),
            (weekend, "2026-03-27 15:00", None),
            // Daylight saving time started during this weekend.
            (weekend, "2026-03-30 04:59", None),
            (weekend, "2026-03-30 05:00", Some("2026-03-30 06:00")),
            // This hour occurs twice, because daylight saving time ends.
            ("02:00 - 03:00 Europe/Paris", "2026-10-25 01:30", None),
            ("02:00 - 03:00 europe/paris", "2026-10-24 23:30", Some("2026-10-25 00:00")),
            ("22:00 - 06:00", "2026-01-01 05:59", None),
            ("friday 9:00 - TUESDAY 7:00", "2026-03-27 08:30", Some("2026-03-27 09:00")),
            ("2026-12-23 00:00 - 2027-01-04 08:00", "2026-12-22 23:59", Some("2026-12-23 00:00")),
            ("22:00 - 06:00 Etc/Unknown", "2026-01-01 12:00", None),
            ("22:00 - 06:00 Nowhere/Land", "2026-01-01 12:00", None),
        ] {
            let now = Timestamp::from_ms(parse_time(now).unwrap().1 as u64 * MINUTE_MS + 5_000);
            let until = open_until(&[closed.to_owned()], now).map(|it| it.date()[..16].to_owned());
            assert_eq!(until.as_deref(), want, "{closed} at {}", now.date());
        }
        for wrong in [
            "Fri - Mon",
            "Fri 16:00 - 07:00",
            "10:00 - 10:00",
            "2027-01-04 08:00 - 2026-12-23 00:00",
        ] {
            assert!(FreezeWindow::read(wrong).is_err(), "{wrong}");
        }
    }
}
