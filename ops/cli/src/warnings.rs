//! Where the warnings of the farm's parts go: to stderr, as a log or as words for a person.

use std::fmt;

use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::args::LogFormat;
use crate::text::clean;

/// `format`: of a process that serves. `STEADING_LOG` says what is told besides warnings, and asks for a log.
pub fn start(format: Option<LogFormat>) {
    let asked = std::env::var("STEADING_LOG").ok();
    let logs = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(asked.as_deref().unwrap_or("warn")))
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
        // It would tell stderr that stderr cannot be written to, and panic.
        .log_internal_errors(false)
        .with_writer(std::io::stderr);
    match format.or(asked.map(|_| LogFormat::Text)) {
        None => logs.event_format(ForPeople).init(),
        Some(LogFormat::Text) => logs.init(),
        Some(LogFormat::Json) => logs.json().flatten_event(true).init(),
    }
}

/// As a verb's own: `warning: cannot read the step's log: you are denied (job 7)`.
struct ForPeople;

impl<S, N> FormatEvent<S, N> for ForPeople
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut to: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let (mut said, mut about) = (String::new(), Vec::new());
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let value = format!("{value:?}");
            let value =
                value.strip_prefix('"').and_then(|it| it.strip_suffix('"')).unwrap_or(&value);
            match field.name() {
                "message" => said.insert_str(0, value),
                "error" | "why" => said += &format!(": {value}"),
                name => about.push(format!("{name} {value}")),
            }
        });
        if !about.is_empty() {
            said += &format!(" ({})", about.join(", "));
        }
        let level = if *event.metadata().level() == Level::ERROR { "error" } else { "warning" };
        writeln!(to, "{level}: {}", clean(&said))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_reads_like_those_of_the_verbs() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let logs =
            tracing_subscriber::fmt().event_format(ForPeople).with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(logs.finish(), || {
            tracing::warn!(job = 7, error = "you are denied", "cannot read the log");
            tracing::error!(why = %"a\nb", "it stops");
        });
        let want = "warning: cannot read the log: you are denied (job 7)\nerror: it stops: a b\n";
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), want);
    }
}
