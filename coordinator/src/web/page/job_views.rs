//! Renders a run's jobs as a tree, a waterfall or a dependency graph.
//!
//! The selected job and the filter are URL parameters, so all three views share them. Each view
//! draws at most a few screens of jobs, and users reach the rest through the filter.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};
use steading_model::counted;
use steading_model::format_duration_ms;
use steading_planner::top_level_job_id;
use steading_proto::v1::{self, span::Kind};

use super::components::{StatusIcon, either, kind_label, message, query_of, took};
use crate::insights::span_class;
use crate::web::Fields;

/// Each view's URL parameter value and label.
pub(super) const JOB_VIEWS: [(&str, &str); 3] =
    [("tree", "Tree"), ("waterfall", "Waterfall"), ("graph", "Graph")];

/// Number of jobs shown unless the user requests all of them.
const JOBS_SHOWN: usize = 60;
const SPANS_SHOWN: usize = 24;
/// The graph shows this many columns on each side of the selected job. The next constants limit the
/// boxes per column and the characters per name.
const REACH: usize = 2;
const KEYS_SHOWN: usize = 10;
const NAME_CHARS: usize = 17;
/// Width and height of a box in the graph, in pixels. `STEP` is the distance from one box to the
/// next.
const BOX: (usize, usize) = (140, 30);
const STEP: (usize, usize) = (168, 40);

pub(super) struct Row<'a> {
    pub(super) job: &'a v1::Job,
    pub(super) time: &'a v1::JobTimeline,
    pub(super) sign: StatusIcon,
}

pub(super) struct JobView<'a> {
    pub(super) name: &'static str,
    run: &'a v1::Run,
    all: &'a v1::Timeline,
    query: &'a Fields,
    /// The jobs, most relevant first.
    rows: Vec<Row<'a>>,
    selected: u64,
    /// The job name filter, in lower case.
    name_filter: String,
}

impl<'a> JobView<'a> {
    pub(super) fn new(run: &'a v1::Run, all: &'a v1::Timeline, query: &'a Fields) -> Self {
        let mut rows = Vec::from_iter(run.jobs.iter().zip(&all.jobs).map(|(job, time)| Row {
            job,
            time,
            sign: StatusIcon::of_job(job),
        }));
        let took_ms = |job: &v1::Job| {
            job.finished_ms.saturating_sub(job.started_ms) * u64::from(job.started_ms > 0)
        };
        rows.sort_by_key(|it| {
            (
                it.sign != StatusIcon::Failed,
                !it.time.critical,
                it.sign,
                Reverse(took_ms(it.job)),
                it.job.job_id,
            )
        });
        let asked = rows.iter().find(|it| it.job.job_id == query.number::<u64>("job"));
        let name =
            JOB_VIEWS.iter().find(|it| query.get("lens") == Some(it.0)).unwrap_or(&JOB_VIEWS[0]).0;
        let selected = asked.or(rows.first()).map_or(0, |it| it.job.job_id);
        Self {
            name,
            run,
            all,
            query,
            selected,
            name_filter: query.text("q").trim().to_lowercase(),
            rows,
        }
    }

    pub(super) fn selected(&self) -> Option<&Row<'a>> {
        self.rows.iter().find(|it| it.job.job_id == self.selected)
    }

    /// A link to the current view with one query parameter changed.
    pub(super) fn link(&self, name: &str, value: &str) -> String {
        let fields = ["lens", "job", "q", "only", "all"].map(|it| {
            (it, if it == name { value } else { self.query.get(it).unwrap_or_default() })
        });
        query_of(&fields)
    }

    pub(super) fn render(&self) -> Html {
        let wanted = Vec::from_iter(self.rows.iter().filter(|it| self.matches_filter(it)));
        let most = if self.query.get("all").is_some() { usize::MAX } else { JOBS_SHOWN };
        // Always show the critical path, however many jobs have failed.
        let shown = wanted
            .iter()
            .enumerate()
            .filter(|(at, it)| *at < most || it.time.critical || it.job.job_id == self.selected);
        let mut shown = Vec::from_iter(shown.map(|it| *it.1));
        shown.sort_by_key(|it| it.job.job_id);
        html! {
            @if self.name == "graph" { (self.graph()) } @else {
                @if self.name == "tree" { (self.tree(&wanted, &shown)) } @else { (self.waterfall(&mut shown)) }
                @if wanted.is_empty() { p.quiet { @if self.rows.is_empty() { "No jobs yet." } @else { "No jobs match this filter." } } }
                @if wanted.len() > shown.len() {
                    p.quiet { "Showing " (shown.len()) " of " (wanted.len()) " jobs: failed, critical-path and slowest jobs. " a href=(self.link("all", "1")) { "Show all" } }
                }
            }
        }
    }

    fn matches_filter(&self, it: &Row<'_>) -> bool {
        let is_so = match self.query.get("only") {
            Some("failed") => matches!(it.sign, StatusIcon::Failed | StatusIcon::FailureAllowed),
            Some("running") => it.sign == StatusIcon::Running,
            Some("waiting") => it.sign == StatusIcon::Waiting,
            Some("critical") => it.time.critical,
            Some(_) | None => true,
        };
        is_so
            && (self.name_filter.is_empty()
                || [&it.job.name, &it.job.key]
                    .iter()
                    .any(|it| it.to_lowercase().contains(&self.name_filter)))
    }

    fn select(&self, Row { job, .. }: &Row<'_>) -> Html {
        let is_selected = (job.job_id == self.selected).then_some("true");
        html! { a.name.soft href=(self.link("job", &job.job_id.to_string())) aria-current=[is_selected] { (either(&job.name, &job.key)) } }
    }

    /// Renders the tree view. The jobs of a matrix or a reusable workflow fold into one row, and
    /// failed jobs come first.
    fn tree(&self, wanted: &[&Row<'_>], shown: &[&Row<'_>]) -> Html {
        let mut groups: BTreeMap<&str, (Vec<&Row<'_>>, Vec<&Row<'_>>)> = BTreeMap::new();
        wanted
            .iter()
            .for_each(|it| groups.entry(top_level_job_id(&it.job.key)).or_default().0.push(it));
        shown
            .iter()
            .for_each(|it| groups.entry(top_level_job_id(&it.job.key)).or_default().1.push(it));
        let mut groups =
            Vec::from_iter(groups.into_iter().filter(|it| it.1.0.len() > 1 || !it.1.1.is_empty()));
        groups.sort_by_cached_key(|(_, (all, _))| {
            (
                all.iter().all(|it| it.sign != StatusIcon::Failed),
                all.iter().map(|it| it.job.job_id).min(),
            )
        });
        groups.iter_mut().for_each(|it| it.1.1.sort_by_key(|it| it.sign != StatusIcon::Failed));
        let planned = BTreeSet::from_iter(self.rows.iter().map(|it| top_level_job_id(&it.job.key)));
        let later = self.all.needs.iter().filter(|it| {
            self.run.finished_ms == 0
                && wanted.len() == self.rows.len()
                && !planned.contains(top_level_job_id(&it.key))
        });
        html! {
            ul.rows {
                @for (key, (all, shown)) in &groups {
                    @if let [only] = all[..] { (self.leaf(only)) } @else {
                        @let signs = all.iter().fold(BTreeMap::<StatusIcon, usize>::new(), |mut signs, it| { *signs.entry(it.sign).or_default() += 1; signs });
                        li.group id={ "group-" (all.iter().map(|it| it.job.job_id).min().unwrap_or(0)) } { details open[shown.iter().any(|it| it.sign == StatusIcon::Failed || it.job.job_id == self.selected)] {
                            summary { bdi.name { (key) } span.quiet { @for (sign, count) in &signs { " " (sign) " " (count) " " (sign.appearance().2) } } }
                            ul.rows { @for it in shown { (self.leaf(it)) } }
                            @if all.len() > shown.len() { p.quiet { (all.len() - shown.len()) " more. " a.soft href=(self.link("q", key)) { "Filter by this group" } } }
                        } }
                    }
                }
                @for it in later.take(JOBS_SHOWN) { li { (StatusIcon::Waiting) div { bdi.name { (it.key) } p.facts { "Needs: " (it.needs.join(", ")) } } } }
            }
        }
    }

    fn leaf(&self, it: &Row<'_>) -> Html {
        let job = it.job;
        let step = job.steps.iter().rfind(|it| it.status() != v1::step_progress::Status::Done);
        let said = either(either(&job.message, &job.waiting), step.map_or("", |it| &it.name));
        html! {
            li id={ "job-" (job.job_id) } .selected[job.job_id == self.selected] {
                (it.sign)
                div {
                    (self.select(it))
                    p.facts {
                        @if !said.is_empty() { bdi { (message(said)) } }
                        @if job.attempt > 1 && job.conclusion() != v1::Conclusion::Skipped { span { "Attempt " (job.attempt) } }
                        @if job.steps_cached > 0 { span { (counted(job.steps_cached.into(), "cached step")) } }
                    }
                }
                div.when { (took(job.started_ms, job.finished_ms)) " " a.to-log href={ "/runs/" (self.run.run_id) "/jobs/" (job.job_id) @if it.sign == StatusIcon::Failed { "#failure" } } { "Log" } }
            }
        }
    }

    /// Renders the waterfall view, with a line connecting the jobs on the critical path. Sizes are
    /// SVG attributes, because the content security policy forbids inline styles.
    fn waterfall(&self, shown: &mut [&Row<'_>]) -> Html {
        shown.sort_by_key(|it| {
            (it.job.queued_ms, it.sign == StatusIcon::Waiting, it.job.started_ms, it.job.job_id)
        });
        let (began, all_ms) =
            (self.run.created_ms, self.all.until_ms.saturating_sub(self.run.created_ms).max(1));
        let share = |ms: u64| format!("{:.2}%", 100.0 * ms as f64 / all_ms as f64);
        let at = |ms: u64| share(ms.saturating_sub(began));
        let end = |it: &Row<'_>| it.time.spans.last().map_or(it.job.queued_ms, |it| it.until_ms);
        let last = shown.iter().rposition(|it| it.time.critical).unwrap_or(0);
        html! {
            p.facts {
                @for kind in [Kind::Waited, Kind::Fetched, Kind::Ran, Kind::Hit, Kind::Shared, Kind::Uploaded, Kind::Repeated] { span { span.key.(span_class(kind)) {} (kind_label(kind)) } }
                span { span.key.path {} "Critical path" }
            }
            div.falls {
                div.scale.took { span {} div { @for quarter in 0..=4 { span { (format_duration_ms(all_ms * quarter / 4)) } } } }
                @for (row, it) in shown.iter().enumerate() {
                    @let from = shown[..row].iter().rfind(|it| it.time.critical).filter(|_| row <= last).map(|it| end(it));
                    div id={ "fall-" (it.job.job_id) } .selected[it.job.job_id == self.selected] {
                        span { (it.sign) " " (self.select(it)) }
                        svg.ours aria-hidden="true" {
                            @for span in it.time.spans.iter().take(SPANS_SHOWN) {
                                @let (word, ms) = (span_class(span.kind()), span.until_ms - span.from_ms);
                                rect.(word) x=(at(span.from_ms)) y="5" width=(share(ms.max(all_ms / 400))) height="13" {
                                    title { (kind_label(span.kind())) " " (format_duration_ms(ms)) @if !span.text.is_empty() { ": " (span.text.replace('`', "")) } }
                                }
                            }
                            @if let Some(from) = from { line x1=(at(from)) x2=(at(from)) y1="0" y2=(if it.time.critical { "21" } else { "100%" }) {} }
                            @if it.time.critical {
                                line x1=(at(from.unwrap_or(it.job.queued_ms))) x2=(at(end(it))) y1="21" y2="21" {}
                                @if row < last { line x1=(at(end(it))) x2=(at(end(it))) y1="21" y2="100%" {} }
                            }
                        }
                    }
                }
            }
        }
    }

    /// Renders the graph view, with the selected job's dependencies on the left and its dependents
    /// on the right.
    fn graph(&self) -> Html {
        let Some(middle) = self.selected() else { return html! { p.quiet { "No jobs yet." } } };
        let mut legs: BTreeMap<&str, Vec<&Row<'_>>> = BTreeMap::new();
        self.rows.iter().for_each(|it| legs.entry(&it.job.key).or_default().push(it));
        let edges = BTreeSet::from_iter(
            self.all
                .needs
                .iter()
                .flat_map(|it| it.needs.iter().map(|need| (need.as_str(), it.key.as_str()))),
        );
        let (mut columns, mut seen) =
            (vec![vec![middle.job.key.as_str()]], BTreeSet::from([middle.job.key.as_str()]));
        let rank = |key: &&str| {
            legs.get(key).map(|it| {
                (
                    it.iter().all(|it| !self.matches_filter(it)),
                    it[0].sign != StatusIcon::Failed,
                    !it[0].time.critical,
                )
            })
        };
        let mut left_out = 0;
        for is_before in [[true; REACH], [false; REACH]].concat() {
            let from = if is_before { &columns[0] } else { &columns[columns.len() - 1] };
            let next = edges
                .iter()
                .map(|it| if is_before { *it } else { (it.1, it.0) })
                .filter(|it| from.contains(&it.1));
            let near = BTreeSet::from_iter(next.map(|it| it.0).filter(|key| !seen.contains(key)));
            // Place each job at its greatest distance from the selected job. If another job in this
            // column also leads to it, move it to a later column.
            let beyond = edges
                .iter()
                .map(|it| if is_before { *it } else { (it.1, it.0) })
                .filter(|it| near.contains(it.1));
            let beyond = BTreeSet::from_iter(beyond.map(|it| it.0));
            let mut next = Vec::from_iter(near.difference(&beyond).copied());
            seen.extend(&next);
            next.sort_by_cached_key(|key| (rank(key).is_none(), rank(key)));
            left_out += next.len().saturating_sub(KEYS_SHOWN);
            next.truncate(KEYS_SHOWN);
            if !next.is_empty() {
                columns.insert(if is_before { 0 } else { columns.len() }, next);
            }
        }
        let most = columns.iter().map(Vec::len).max().unwrap_or(1);
        let place = |column: usize, row: usize| {
            (4 + column * STEP.0, 4 + (2 * row + most - columns[column].len()) * STEP.1 / 2)
        };
        let places = columns.iter().enumerate().flat_map(|(column, keys)| {
            keys.iter().enumerate().map(move |(row, key)| (*key, place(column, row)))
        });
        let places = BTreeMap::from_iter(places);
        let is_critical =
            |key: &str| legs.get(key).is_some_and(|it| it.iter().any(|it| it.time.critical));
        html! {
            div.graph { svg.ours width=(columns.len() * STEP.0 + BOX.0 + 8 - STEP.0) height=(most * STEP.1) role="group" aria-label="Dependency graph of the selected job" {
                @for (from, to) in &edges { @if let Some(((x, y), (to_x, to_y))) = places.get(from).zip(places.get(to)).filter(|(from, to)| from.0 < to.0) {
                    @let (x, y, to_y) = (x + BOX.0, y + BOX.1 / 2, to_y + BOX.1 / 2);
                    path.path[is_critical(from) && is_critical(to)] d=(format!("M{x} {y}C{0} {y} {0} {to_y} {to_x} {to_y}", (x + to_x) / 2)) {}
                } }
                @for (key, (x, y)) in columns.iter().flatten().map(|key| (key, places[key])) {
                    @let legs = legs.get(key).map_or(&[][..], Vec::as_slice);
                    @let sign = legs.iter().map(|it| it.sign).min().unwrap_or(StatusIcon::Waiting);
                    @let to = if *key == middle.job.key { Some(middle) } else { legs.iter().find(|it| self.matches_filter(it)).or(legs.first()).copied() };
                    @let name = if legs.len() > 1 { format!("{} × {key}", legs.len()) } else { (*key).to_owned() };
                    a.soft.dim[!legs.is_empty() && legs.iter().all(|it| !self.matches_filter(it))] href=[to.map(|it| self.link("job", &it.job.job_id.to_string()))]
                        aria-current=[(*key == middle.job.key).then_some("true")] {
                        title { (name) ": " (sign.appearance().2) }
                        rect x=(x) y=(y) width=(BOX.0) height=(BOX.1) rx="6" {}
                        text x=(x + 8) y=(y + 20) { tspan.(sign.appearance().1) { (sign.appearance().0) } " " (short(&name)) }
                    }
                }
            } }
            @let others = self.all.needs.iter().filter(|it| !places.contains_key(&*it.key)).count();
            @if others > 0 { p.quiet { (counted(others as u64, "more job")) " not shown" @if left_out > 0 { ", including " (left_out) " nearby that did not fit" } ". Select a job to see its dependencies and dependents." } }
        }
    }
}

/// Shortens a job key to fit a box. Jobs of a reusable workflow keep the end of their key, where
/// they differ.
fn short(key: &str) -> String {
    let chars = Vec::from_iter(key.chars());
    if chars.len() <= NAME_CHARS {
        return key.to_owned();
    }
    let last = if key.contains('/') { NAME_CHARS * 2 / 3 } else { 0 };
    String::from_iter(
        [&chars[..NAME_CHARS - 1 - last], &['…'], &chars[chars.len() - last..]].concat(),
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn shortened_keys_of_called_jobs_keep_their_suffix() {
        let keys = ["integration-tests:1/unit", "integration-tests-of-all", "call/unit"];
        assert_eq!(keys.map(super::short), ["integ…ests:1/unit", "integration-test…", "call/unit"]);
    }
}
