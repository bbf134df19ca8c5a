//! Output format and statistics for benchmark results.

use std::time::Duration;

use serde_json::{Value, json};

/// Prints one measurement as a JSON line.
pub(crate) fn print(measure: &str, figures: &Value) {
    let mut line = json!({ "measure": measure });
    if let (Some(line), Some(figures)) = (line.as_object_mut(), figures.as_object()) {
        line.extend(figures.clone());
    }
    println!("{line}");
}

/// Sorts `samples` and returns the quantile `share` (0 to 1). Returns zero if there are no samples.
pub(crate) fn percentile(samples: &mut [Duration], share: f64) -> Duration {
    samples.sort_unstable();
    let last = samples.len().saturating_sub(1);
    let at = (last as f64 * share).round() as usize;
    samples.get(at).copied().unwrap_or_default()
}

/// Converts a duration to milliseconds, rounded to three decimal places.
pub(crate) fn ms(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

/// Rounds to two decimal places.
pub(crate) fn rounded(ratio: f64) -> f64 {
    (ratio * 100.0).round() / 100.0
}
