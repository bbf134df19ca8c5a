//! Parses the inputs of `steading/rollout`, and interprets probe results and observed traffic
//! weights.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use steading_model::parse_duration_s;

use crate::native_actions::deploy::{CLOUD_RUN, KUBERNETES};
use crate::runner::builtin::{With, flag, input};
use crate::runner::outcome::StepEnd;

const STEPS_MAX: usize = 20;

/// The rollout is rolled back after this many consecutive probe failures, or after
/// `RECENT_FAILURES_MAX` failures among the last ten probes.
const CONSECUTIVE_FAILURES_MAX: usize = 2;
const RECENT_FAILURES_MAX: usize = 3;

/// Maximum value of any duration input.
const DURATION_MAX: Duration = Duration::from_secs(7 * 86_400);

/// Maximum length in bytes of a release name printed by `observe`.
const NAME_BYTES_MAX: usize = 300;

pub(super) struct Plan {
    /// The percentages of traffic for the new release, increasing to 100.
    pub(super) steps: Vec<u32>,
    pub(super) shift: Script,
    pub(super) observe: Option<Script>,
    pub(super) check: Option<Script>,
    /// Cleanup script that runs after the rollout completes or is rolled back.
    pub(super) finish: Option<Script>,
    /// How long each intermediate step is checked. `watch` is the same for the final step, `every`
    /// is the interval between probes, and `settle` is the time allowed for new weights to take
    /// effect.
    pub(super) each: Duration,
    pub(super) watch: Duration,
    pub(super) every: Duration,
    pub(super) settle: Duration,
    pub(super) adopt: bool,
    pub(super) rolls_back: bool,
}

#[derive(Clone)]
pub(super) enum Script {
    Shell(String),
    /// A built-in implementation: a subcommand of the agent's binary, and the operation to run.
    BuiltIn(&'static str, &'static str),
}

impl Plan {
    pub(super) fn read(with: &With) -> Result<Self, StepEnd> {
        let wrong = |why: &str| StepEnd::failure(format!("steading/rollout: {why}"));
        let words = input(with, "steps")
            .unwrap_or("100")
            .split([' ', ',', '\n'])
            .filter(|it| !it.is_empty());
        let steps: Option<Vec<u32>> =
            words.map(|it| it.trim_end_matches('%').parse().ok()).collect();
        let steps = steps.filter(|it| {
            it.len() <= STEPS_MAX
                && it.is_sorted_by(|one, next| one < next)
                && it.last() == Some(&100)
        });
        let steps = steps.ok_or_else(|| {
            wrong(
                "invalid `steps`: expected increasing percentages that end at 100, such as \
                 `10 50 100`",
            )
        })?;
        let ready = match input(with, "shift").ok_or_else(|| {
            wrong(
                "`shift` is required: set it to a script, `steading/kubernetes` or \
                 `steading/cloud-run`",
            )
        })? {
            "steading/kubernetes"
                if input(with, "route").is_none() && steps.iter().any(|it| it % 100 > 0) =>
            {
                return Err(wrong(
                    "a Kubernetes Service cannot split traffic by weight, and pod counts only \
                     approximate a split; set `steps: 0 100`, or set `route` to the name of an \
                     HTTPRoute",
                ));
            }
            "steading/kubernetes" => Some(KUBERNETES),
            "steading/cloud-run" => Some(CLOUD_RUN),
            _ => None,
        };
        let line = |name| input(with, name).map(|it| Script::Shell(it.to_owned()));
        let script = |name| line(name).or(ready.map(|it| Script::BuiltIn(it, name)));
        let time = |name: &str, usual: Duration| {
            let read = |text: &str| {
                text.strip_suffix("ms").map_or_else(
                    || parse_duration_s(text).map(Duration::from_secs),
                    |it| it.parse().ok().map(Duration::from_millis),
                )
            };
            let said = input(with, name).map_or(Some(usual), read).filter(|it| *it <= DURATION_MAX);
            said.ok_or_else(|| {
                wrong(&format!(
                    "invalid `{name}`: expected a duration of at most 7 days, such as `500ms`, \
                     `30s` or `10m`"
                ))
            })
        };
        let minute = Duration::from_secs(60);
        let each = time("for", if line("check").is_some() { minute } else { Duration::ZERO })?;
        Ok(Self {
            steps,
            shift: ready.map_or_else(
                || Script::Shell(with["shift"].trim().to_owned()),
                |it| Script::BuiltIn(it, "shift"),
            ),
            observe: script("observe"),
            check: line("check"),
            finish: script("finish"),
            each,
            watch: time("watch", each)?,
            every: time("every", Duration::from_secs(5))?.max(Duration::from_millis(10)),
            settle: time("settle", minute)?,
            adopt: flag(with, "adopt", false)?,
            rolls_back: flag(with, "returns", true)?,
        })
    }
}

/// The results of the last ten probes, oldest first. True means that the probe failed.
#[derive(Default)]
pub(super) struct Probes(VecDeque<bool>);

impl Probes {
    /// Records a probe result. Returns the reason if the failures require a rollback.
    pub(super) fn record(&mut self, has_failed: bool) -> Option<String> {
        self.0.push_back(has_failed);
        self.0.drain(..self.0.len().saturating_sub(10));
        let (in_a_row, all) = (
            self.0.iter().rev().take_while(|it| **it).count(),
            self.0.iter().filter(|it| **it).count(),
        );
        match () {
            () if in_a_row >= CONSECUTIVE_FAILURES_MAX => {
                Some(format!("{in_a_row} probes in a row failed"))
            }
            () if all >= RECENT_FAILURES_MAX => Some(format!("{all} of the last 10 probes failed")),
            () => None,
        }
    }
}

/// Traffic percentage by release digest. Releases with no traffic are omitted.
#[derive(PartialEq, Eq)]
pub(super) struct Weights(pub(super) BTreeMap<String, u32>);

impl Weights {
    pub(super) fn of(all: [(&str, u32); 2]) -> Self {
        Self(
            all.into_iter()
                .filter(|it| !it.0.is_empty() && it.1 > 0)
                .map(|(name, it)| (name.to_owned(), it))
                .collect(),
        )
    }

    /// Parses the output of `observe` as JSON, either as a whole or from its last line. Image
    /// references are reduced to their digests.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "from 0 to 100")]
    pub(super) fn read(said: &str) -> Result<Self, String> {
        let read = |text: &str| serde_json::from_str::<BTreeMap<String, f64>>(text).ok();
        let all = read(said).or_else(|| read(said.trim().lines().last()?));
        let all = all.filter(|all| {
            all.iter().all(|(name, it)| name.len() <= NAME_BYTES_MAX && (0.0..=100.0).contains(it))
        });
        let mut weights = BTreeMap::new();
        for (name, it) in all
            .ok_or("invalid output: expected a JSON object like {\"sha256:…\": 100}")?
            .into_iter()
            .filter(|it| it.1 > 0.0)
        {
            *weights.entry(name.rsplit('@').next().unwrap_or_default().to_owned()).or_default() +=
                (it.round() as u32).max(1);
        }
        Ok(Self(weights))
    }
}

impl std::fmt::Display for Weights {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let all =
            Vec::from_iter(self.0.iter().take(3).map(|(name, it)| format!("{name:.19} at {it}%")));
        f.write_str(&if all.is_empty() { "none".to_owned() } else { all.join(", ") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_consecutive_or_three_of_ten_failures_trigger_a_rollback() {
        for (results, back_at) in [
            ("x.x.......x.", None),
            ("..xx", Some(3)),
            ("x...x....x", Some(9)),
            ("x....x....x", None),
        ] {
            let mut probes = Probes::default();
            assert_eq!(
                results.chars().position(|it| probes.record(it == 'x').is_some()),
                back_at,
                "{results}"
            );
        }
    }

    #[test]
    fn observed_weights_are_parsed_from_script_output() {
        for (said, want) in [
            ("{}", Some("none")),
            (
                "a warning\n{\"r/web@sha256:a\": 90.0, \"sha256:b\": 10, \"sha256:c\": 0}\n",
                Some("sha256:a at 90%, sha256:b at 10%"),
            ),
            ("{\"sha256:a\": 99.9, \"sha256:b\": 0.1}", Some("sha256:a at 100%, sha256:b at 1%")),
            ("", None),
            ("{\"sha256:a\": -1}", None),
        ] {
            assert_eq!(
                Weights::read(said).ok().map(|it| it.to_string()).as_deref(),
                want,
                "{said}"
            );
        }
    }
}
