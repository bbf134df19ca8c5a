//! Computes the dependency graph of a run's jobs, including the jobs of called workflows.

use std::collections::{BTreeMap, BTreeSet};

use steading_workflow::{Job, Pipeline};

/// Lists every job key of the workflow and the run, each with the keys that it depends on.
///
/// A calling job appears under its own key and depends on the jobs that it calls. Those jobs also
/// depend on the caller's `needs`.
pub fn dependencies<'k>(
    pipeline: &Pipeline,
    keys: impl Iterator<Item = &'k str>,
) -> Vec<(String, Vec<String>)> {
    let mut nodes: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let needs = |prefix: &str, job: &Job| {
        let needs = job.needs.iter().map(|need| format!("{prefix}{}", need.key));
        needs.collect::<Vec<_>>()
    };
    for job in &pipeline.jobs {
        nodes.insert(job.key.clone(), needs("", job).into_iter().collect());
    }
    // Top-level jobs were added above.
    for key in keys.filter(|key| key.contains('/')) {
        let mut prefix = String::new();
        // An overlong key is truncated, and may then not resolve to a job. In that case only the
        // `needs` of its calling jobs apply.
        for (part, job) in pipeline.call_chain(key) {
            let (needed, caller) = (needs(&prefix, job), format!("{prefix}{}", job.key));
            nodes.entry(key.to_owned()).or_default().extend(needed.iter().cloned());
            if job.call.is_some() {
                let node = nodes.entry(caller.clone()).or_default();
                node.extend(needed);
                if caller != key {
                    node.insert(key.to_owned());
                }
            }
            prefix = format!("{prefix}{part}/");
        }
    }
    nodes.into_iter().map(|(key, needs)| (key, needs.into_iter().collect())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use steading_workflow::parse_with;

    #[test]
    fn called_jobs_sit_between_the_callers_needs_and_dependents() {
        let text = "on: push
jobs:
  a: {runs-on: x, steps: []}
  b: {needs: a, uses: ./p.yml}
  c: {needs: b, runs-on: x, steps: []}
";
        let called = "on: workflow_call
jobs: {one: {runs-on: x, steps: []}, two: {needs: one, runs-on: x, steps: []}}";
        let called = [("p.yml".to_owned(), called.to_owned())].into();
        let pipeline = parse_with("ci.yml", text.as_bytes(), None, &called).unwrap().pipeline;
        let found = dependencies(&pipeline, ["a", "b:0/one", "b:0/two"].into_iter());
        let told: Vec<String> =
            found.iter().map(|(key, needs)| format!("{key}: {}", needs.join(" "))).collect();
        let wanted = ["a: ", "b: a b:0/one b:0/two", "b:0/one: a", "b:0/two: a b:0/one", "c: b"];
        assert_eq!(told, wanted);
    }
}
