//! Creates events for `on.schedule` triggers.
//!
//! Due times are computed outside `apply`. Each proposal includes the time at which the schedule
//! last fired, so two leaders cannot fire it twice.

use croner::Cron;
use croner::parser::CronParser;
use jiff::tz::TimeZone;
use serde_json::json;
use steading_base::now_ms;
use steading_core::{Cause, NewEvent, Schedule};

use super::payload::new_event;
use super::{Events, REPOSITORY_CACHE_TTL};

/// Minimum interval between two firings of a schedule, in minutes, as on GitHub. A missed firing is
/// made up for at most `LATE_MINUTES_MAX` late.
const INTERVAL_MINUTES_MIN: u64 = 5;
const LATE_MINUTES_MAX: u64 = 24 * 60;

pub(super) const MINUTE_MS: u64 = 60_000;

impl Events {
    /// Creates an event for each of the repository's schedules that is due. `began_ms` is the start
    /// of this leader's term.
    pub(super) async fn fire_schedules(&self, name: &str, began_ms: u64) -> anyhow::Result<()> {
        let (state, now) = (self.replica.view(), now_ms());
        for workflow in state.workflows(name) {
            for (schedule, it) in
                (0..).zip(&workflow.schedules).filter(|(_, it)| is_due(it, began_ms, now))
            {
                let link = self.link(name)?;
                let event = NewEvent {
                    git_ref: self
                        .repository_info(&link, REPOSITORY_CACHE_TTL)
                        .await?
                        .default_ref
                        .clone(),
                    file: workflow.file.clone(),
                    title: format!("{} {}", it.cron, it.zone).trim_end().to_owned(),
                    ..new_event(name, Cause::Schedule { schedule, last: it.last }, "schedule")
                };
                self.add(&link, event, &json!({"schedule": it.cron}), None).await?;
            }
        }
        Ok(())
    }
}

/// Parses a schedule's cron expression and time zone.
///
/// # Errors
///
/// A message for the user if either is invalid.
pub(super) fn parse_schedule(
    Schedule { cron, zone, .. }: &Schedule,
) -> Result<(Cron, TimeZone), String> {
    // GitHub reads `5/15` as `5-59/15`.
    let parsed = CronParser::builder().sloppy_ranges(true).build().parse(cron);
    let parsed = parsed.map_err(|error| format!("invalid schedule `{cron}`: {error}"))?;
    Ok((parsed, crate::util::time_zone::named(zone)?))
}

/// Whether the schedule should fire now. Several missed times result in a single firing.
fn is_due(schedule: &Schedule, began_ms: u64, now_ms: u64) -> bool {
    // A last firing in the future means that a clock was wrong. Use the start of the term instead.
    let last_ms = Some(schedule.last.as_ms()).filter(|last| *last <= now_ms).unwrap_or(began_ms);
    let apart = if schedule.has_fired { INTERVAL_MINUTES_MIN } else { 1 };
    let earliest =
        (last_ms / MINUTE_MS + apart).max((now_ms / MINUTE_MS).saturating_sub(LATE_MINUTES_MAX));
    let next = || {
        let (cron, zone) = parse_schedule(schedule).ok()?;
        let from = (earliest * MINUTE_MS - 1_000).try_into().ok()?;
        let from = jiff::Timestamp::from_millisecond(from).ok()?.to_zoned_datetime(zone);
        u64::try_from(cron.find_next_occurrence(&from, false).ok()?.timestamp().as_millisecond())
            .ok()
    };
    earliest * MINUTE_MS <= now_ms && next().is_some_and(|next| next <= now_ms)
}

#[cfg(test)]
mod tests {
    use steading_model::Timestamp;

    use super::*;

    #[test]
    fn a_schedule_fires_at_its_times_in_its_zone_and_five_minutes_apart() {
        check("30 9 * * 1-5", "", "2027-01-01T00:00", 4 * 24, &["01T09:30", "04T09:30"]);
        check("* * * * *", "", "2027-01-01T23:48", 0, &["01T23:49", "01T23:54", "01T23:59"]);
        check("50/5 * * * *", "", "2027-01-01T23:48", 0, &["01T23:50", "01T23:55"]);
        // If both the day of the month and the weekday are given, either one matches, as in POSIX.
        check("0 0 2 * sun", "", "2027-01-01T00:00", 4 * 24, &["02T00:00", "03T00:00"]);
        // With daylight saving time, 02:30 is skipped in spring and occurs twice in autumn.
        check(
            "30 2 * * *",
            "Europe/Oslo",
            "2027-03-27T00:00",
            3 * 24,
            &["27T01:30", "28T01:00", "29T00:30"],
        );
        check(
            "30 2 * * *",
            "Europe/Oslo",
            "2027-10-30T00:00",
            3 * 24,
            &["30T00:30", "31T00:30", "01T01:30"],
        );
    }

    #[test]
    fn missed_firing_is_caught_up_and_future_last_firing_is_ignored() {
        let at = |last| schedule("0 12 1 * *", "", ms(last), true);
        assert!(is_due(&at("2026-12-01T12:00"), 0, ms("2027-01-02T11:59")));
        assert!(!is_due(&at("2026-12-01T12:00"), 0, ms("2027-01-02T12:01")));
        let began = ms("2027-01-01T11:00");
        assert!(!is_due(&at("2037-01-01T00:00"), began, ms("2027-01-01T11:59")));
        assert!(is_due(&at("2037-01-01T00:00"), began, ms("2027-01-01T12:00")));
    }

    /// Evaluates the schedule every minute for `hours` (at least 15 minutes) and compares the
    /// firings with `want`. Times are in UTC.
    fn check(cron: &str, zone: &str, from: &str, hours: u64, want: &[&str]) {
        let (mut it, mut fired) = (schedule(cron, zone, ms(from) + 300, false), Vec::new());
        for now in (1..(hours * 60).max(15)).map(|minute| ms(from) + minute * MINUTE_MS + 200) {
            if is_due(&it, 0, now) {
                it = schedule(cron, zone, now + 50, true);
                fired.push(it.last.date()[8..16].replace(' ', "T"));
            }
        }
        assert_eq!(fired, want, "{cron}");
    }

    fn schedule(cron: &str, zone: &str, last: u64, has_fired: bool) -> Schedule {
        Schedule { cron: cron.into(), zone: zone.into(), last: Timestamp::from_ms(last), has_fired }
    }

    fn ms(time: &str) -> u64 {
        format!("{time}:00Z")
            .parse::<jiff::Timestamp>()
            .unwrap()
            .as_millisecond()
            .try_into()
            .unwrap()
    }
}
