//! Validates the `needs` graph: every dependency must be a defined job, and there must be no
//! cycles.

use std::collections::BTreeMap;

use super::name_suggestions::list;
use super::node_reader::Reader;
use super::yaml::SourcePosition;
use crate::expression::fold_case;
use crate::workflow::Job;

/// Validates all `needs`, and normalizes each entry to the spelling of the job's key.
pub(super) fn check(reader: &mut Reader<'_>, jobs: &mut [Job]) {
    let keys: Vec<String> = jobs.iter().map(|job| job.key.clone()).collect();
    let index: BTreeMap<String, usize> =
        keys.iter().enumerate().map(|(at, key)| (fold_case(key), at)).collect();
    let defined = format!("defined jobs: {}", list(keys.iter().map(String::as_str)));
    let mut edges: Vec<Vec<usize>> = vec![Vec::new(); jobs.len()];
    for (at, job) in jobs.iter_mut().enumerate() {
        for need in &mut job.needs {
            let place = SourcePosition { line: need.line, column: need.column };
            match index.get(&fold_case(&need.key)) {
                Some(&to) => {
                    need.key.clone_from(&keys[to]);
                    edges[at].push(to);
                }
                None => {
                    let hint =
                        reader.did_you_mean(&need.key, &keys).unwrap_or_else(|| defined.clone());
                    let message = format!("job `{}` needs unknown job `{}`", job.key, need.key);
                    reader.error_with_hint(place, message, hint);
                }
            }
        }
    }
    if let Some(cycle) = cycle(&edges) {
        let job = &jobs[cycle[0]];
        let next = &keys[cycle[1 % cycle.len()]];
        let need = job.needs.iter().find(|need| need.key == *next);
        let place = need.map_or(SourcePosition { line: job.line, column: job.column }, |need| {
            SourcePosition { line: need.line, column: need.column }
        });
        let mut names: Vec<&str> = cycle.iter().map(|&at| keys[at].as_str()).collect();
        names.push(names[0]);
        let message = format!("dependency cycle in `needs`: {}", names.join(" → "));
        reader.error_with_hint(place, message, "remove one of these dependencies");
    }
}

/// Finds a cycle and returns its nodes. The search is iterative, because a dependency chain can be
/// as long as the list of jobs.
fn cycle(edges: &[Vec<usize>]) -> Option<Vec<usize>> {
    #[derive(Clone, Copy, PartialEq)]
    enum Mark {
        New,
        Open,
        Done,
    }
    let mut marks = vec![Mark::New; edges.len()];
    for start in 0..edges.len() {
        if marks[start] != Mark::New {
            continue;
        }
        // The current path from `start`. Each entry is a node and the number of its edges already
        // followed.
        let mut path = vec![(start, 0)];
        marks[start] = Mark::Open;
        while let Some((node, followed)) = path.last_mut() {
            let Some(&next) = edges[*node].get(*followed) else {
                marks[*node] = Mark::Done;
                path.pop();
                continue;
            };
            *followed += 1;
            match marks[next] {
                Mark::Done => (),
                Mark::New => {
                    marks[next] = Mark::Open;
                    path.push((next, 0));
                }
                Mark::Open => {
                    let nodes = path.iter().map(|(node, _)| *node);
                    return Some(nodes.skip_while(|&node| node != next).collect());
                }
            }
        }
    }
    None
}
