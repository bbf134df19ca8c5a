//! Searches a project's logs for lines that contain given words. The index only narrows down which
//! parts of the logs are scanned.

mod index;
mod words;

use std::cell::Cell;
use std::time::{Duration, Instant};

use memchr::{memchr, memchr_iter, memrchr};
use steading_core::{Run, State};
use steading_model::{DigestFunction, JobId};
use steading_proto::v1;
use tonic::Status;

use super::{Insights, full_ref, runs_of};
pub(crate) use index::LogIndexer;
use index::{Piece, in_pieces};
use words::Query;

/// After this time, a search returns its hits so far with a token to continue.
const SEARCH_TIME_LIMIT: Duration = Duration::from_millis(800);
/// Hits per page if the request gives no page size. The next constants limit the hits per page and
/// per log.
const HITS_DEFAULT: usize = 10;
const HITS_MAX: usize = 100;
const HITS_OF_A_LOG_MAX: usize = 5;
/// Bytes of a matching line returned on each side of the matched word.
const AROUND_BYTES: usize = 200;

impl Insights {
    pub(crate) fn search(
        &self,
        state: &State,
        wanted: &v1::SearchLogsRequest,
    ) -> Result<v1::SearchLogsResponse, Status> {
        let query = Query::parse(&wanted.query).ok_or_else(|| {
            Status::invalid_argument(
                "invalid query: expected at least one word to search for and at most 500 bytes",
            )
        })?;
        // The page token holds the run, the log (job, attempt and stream), a byte offset and the
        // number of lines before that offset.
        let token: Result<Vec<u64>, _> =
            wanted.page_token.split_terminator('.').map(str::parse).collect();
        let (first, log_from, from) = match token.as_deref() {
            Ok([]) => (u64::MAX, [0; 3], (0, 0)),
            Ok(&[run, job, attempt, stream, offset, lines @ ..0x1_0000_0000]) => {
                (run, [job, attempt, stream], (offset, lines))
            }
            Ok(_) | Err(_) => return Err(Status::invalid_argument("invalid `page_token`")),
        };
        let size = if wanted.page_size == 0 {
            HITS_DEFAULT
        } else {
            HITS_MAX.min(wanted.page_size as usize)
        };
        let (began, git_ref, job, mut hits) =
            (Instant::now(), full_ref(&wanted.r#ref), wanted.job.to_lowercase(), Vec::new());
        let times = wanted.since_ms..if wanted.until_ms == 0 { u64::MAX } else { wanted.until_ms };
        let is_wanted = |id: u64| {
            job.is_empty()
                || state
                    .job(JobId::from_counter(id))
                    .is_some_and(|it| it.definition.name.to_lowercase().contains(&job))
        };
        let lost = Cell::new(false);
        // A run's ref is empty if its submission was lost, possibly along with its logs. Such a run
        // may still belong to the requested ref.
        let is_other =
            |of_run: &str| !git_ref.is_empty() && !["", git_ref.as_str()].contains(&of_run);
        let stop =
            |hits, run: &Run, [job, attempt, stream]: [u64; 3], (offset, lines): (u64, u64)| {
                Ok(v1::SearchLogsResponse {
                    hits,
                    lost: lost.get(),
                    next_page_token: format!(
                        "{}.{job}.{attempt}.{stream}.{offset}.{lines}",
                        run.id.counter()
                    ),
                })
            };
        for run in runs_of(state, &wanted.project, first.saturating_add(1))
            .filter(|it| times.contains(&it.created.as_ms()))
        {
            if began.elapsed() > SEARCH_TIME_LIMIT && run.id.counter() < first {
                return stop(hits, run, [0; 3], (0, 0));
            }
            let (table, filters) = match self.index(run) {
                Some((table, filters)) => (table, Some(filters)),
                None if !git_ref.is_empty() && is_other(&self.facts(run)?.git_ref) => continue,
                None => (self.table(state, run)?, None),
            };
            if is_other(&table.git_ref) {
                continue;
            }
            lost.set(lost.get() || table.lost.iter().any(|job| is_wanted(*job)));
            let place = |it: &Piece| [it.job, it.attempt.into(), it.stream.into()];
            // If the query filters by ref, return no lines from a run whose ref is unknown.
            let logs = table
                .pieces
                .chunk_by(|one, other| place(one) == place(other))
                .filter(|_| ["", &table.git_ref].contains(&git_ref.as_str()));
            for log in logs.filter(|it| {
                (run.id.counter() != first || place(&it[0]) >= log_from) && is_wanted(it[0].job)
            }) {
                let from = if (run.id.counter(), place(&log[0])) == (first, log_from) {
                    from
                } else {
                    (0, 0)
                };
                let (mut lines, mut stopped) = (Vec::new(), None);
                for piece in log.iter().filter(|it| it.offset + it.len > from.0) {
                    if lines.len() < HITS_OF_A_LOG_MAX
                        && stopped.is_none()
                        && filters.as_ref().is_none_or(|it| it.may_match(piece, &query))
                    {
                        let at = from.max((piece.offset, piece.lines));
                        let at = self.scan((run, piece, at), (&query, began), &mut lines)?;
                        lost.set(lost.get() || at.is_none());
                        let at = at.unwrap_or((u64::MAX, 0));
                        stopped = (began.elapsed() > SEARCH_TIME_LIMIT
                            && lines.len() < HITS_OF_A_LOG_MAX)
                            .then_some(at);
                    }
                }
                if !lines.is_empty() {
                    let hit = v1::LogHit {
                        r#ref: table.git_ref.clone(),
                        ..self.hit(state, run, &log[0])?
                    };
                    hits.extend(lines.into_iter().map(|(line, text)| v1::LogHit {
                        line,
                        text,
                        ..hit.clone()
                    }));
                }
                if hits.len() >= size || began.elapsed() > SEARCH_TIME_LIMIT && from.0 < u64::MAX {
                    return stop(hits, run, place(&log[0]), stopped.unwrap_or((u64::MAX, 0)));
                }
            }
        }
        Ok(v1::SearchLogsResponse { hits, next_page_token: String::new(), lost: lost.get() })
    }

    /// Scans a piece of a log from an offset and adds the matching lines, with their numbers, to
    /// `found`. Stops at the time limit.
    ///
    /// Returns the byte offset and line count reached, or `None` if the log is missing.
    fn scan(
        &self,
        (run, piece, (mut offset, mut before)): (&Run, &Piece, (u64, u64)),
        (query, began): (&Query, Instant),
        found: &mut Vec<(u64, String)>,
    ) -> Result<Option<(u64, u64)>, Status> {
        let front = self.documents.of(run.definition.space()).front().untracked();
        let Some(file) = front.open_blocking(DigestFunction::Blake3, &piece.blob)? else {
            return Ok(None);
        };
        in_pieces(&file, (offset, piece.offset + piece.len - offset), |bytes| {
            let mut from = 0;
            while let Some(word) = bytes
                .get(from..)
                .and_then(|rest| query.longest.find(rest))
                .filter(|_| found.len() < HITS_OF_A_LOG_MAX)
            {
                let at = from + word.start();
                let begin = memrchr(b'\n', &bytes[..at]).map_or(0, |it| it + 1);
                let end = memchr(b'\n', &bytes[at..]).map_or(bytes.len(), |it| at + it);
                if query.matches(&bytes[begin..end]) {
                    let text = String::from_utf8_lossy(
                        &bytes[begin.max(at.saturating_sub(AROUND_BYTES))
                            ..end.min(at + AROUND_BYTES)],
                    );
                    let number = before + 1 + memchr_iter(b'\n', &bytes[..begin]).count() as u64;
                    found.push((number, text.trim_matches(char::REPLACEMENT_CHARACTER).to_owned()));
                }
                from = end + 1;
            }
            before += memchr_iter(b'\n', bytes).count() as u64;
            offset += bytes.len() as u64;
            found.len() < HITS_OF_A_LOG_MAX && began.elapsed() <= SEARCH_TIME_LIMIT
        })?;
        Ok(Some((offset, before)))
    }

    /// Builds a hit for `log`, without its line, text and ref.
    fn hit(&self, state: &State, run: &Run, log: &Piece) -> Result<v1::LogHit, Status> {
        let ended = self.ended_attempts(state, run, |job| job.id.counter() == log.job)?;
        let it = ended.iter().find(|it| it.attempt == log.attempt);
        let step =
            it.and_then(|it| it.summary.result.steps.iter().find(|step| step.index == log.stream));
        Ok(v1::LogHit {
            of: Some(v1::GetAttemptRequest {
                run_id: run.id.counter(),
                job_id: log.job,
                attempt: log.attempt,
            }),
            stream: log.stream,
            job: it.map(|it| it.job.definition.name.clone()).unwrap_or_default(),
            step: step.map(|it| it.name.clone()).unwrap_or_default(),
            created_ms: run.created.as_ms(),
            ..Default::default()
        })
    }
}
