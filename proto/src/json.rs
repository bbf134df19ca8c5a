//! The JSON form of API messages, shared by the CLI's `--json` output and the web UI.
//!
//! A message is written in protobuf's JSON mapping, with the field names of the `.proto` files,
//! default values included and 64-bit integers as numbers. A field that is added to a `.proto` file
//! therefore appears in both places without further code.
//!
//! Some messages also have derived fields, such as `"run": "run-7"`, wherever they are nested. A
//! few derived fields have the name of a protobuf field. The CLI documents the derived value under
//! that name and the web UI the protobuf value, so [`json_of`] and [`web_json_of`] differ in those
//! fields alone. Do not add another such field. `ops/docs/json.md` lists all of them.

use std::sync::LazyLock;

use prost::{Message, Name};
use prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage as _, SerializeOptions};
use serde_json::{Value, json};
use steading_model::{JobId, RunId};

use crate::v1;

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(crate::FILE_DESCRIPTOR_SET).expect("the build script encoded them")
});

/// Converts a message to a JSON object for the CLI.
///
/// # Panics
///
/// If the message is not in the package `steading.v1`.
pub fn json_of<T: Name>(message: &T) -> Value {
    convert(message, Keep::Derived)
}

/// Like [`json_of`], but every protobuf field keeps its value.
pub fn web_json_of<T: Name>(message: &T) -> Value {
    convert(message, Keep::Protobuf)
}

/// Like [`json_of`], but adds the members of the object `context`. Use it for values that are not
/// in the message, such as suggested commands.
pub fn json_with<T: Name>(message: &T, context: Value) -> Value {
    let mut json = json_of(message);
    merge(&mut json, context);
    json
}

/// Which value to keep if a derived field has the name of a protobuf field.
#[derive(Clone, Copy)]
enum Keep {
    Derived,
    Protobuf,
}

fn convert<T: Name>(message: &T, keep: Keep) -> Value {
    let descriptor =
        DESCRIPTORS.get_message_by_name(&T::full_name()).expect("the message is in `steading.v1`");
    let message = DynamicMessage::decode(descriptor, &message.encode_to_vec()[..])
        .expect("the type was generated from this descriptor");
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(false)
        .skip_default_fields(false);
    let mut json = message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .expect("JSON can represent every message");
    add_derived_fields(&message, &mut json, keep);
    json
}

/// Adds the derived fields of `message`, and of every message in it, to its protobuf JSON.
fn add_derived_fields(message: &DynamicMessage, json: &mut Value, keep: Keep) {
    for (field, value) in message.fields() {
        match (value, json.get_mut(field.name())) {
            (prost_reflect::Value::Message(nested), Some(json)) => {
                add_derived_fields(nested, json, keep);
            }
            (prost_reflect::Value::List(items), Some(Value::Array(array))) => {
                let items = items.iter().filter_map(prost_reflect::Value::as_message);
                items.zip(array).for_each(|(item, json)| add_derived_fields(item, json, keep));
            }
            _ => (),
        }
    }
    let derived = match message.descriptor().name() {
        v1::AgentInfo::NAME => agent(&typed(message)),
        v1::Delivery::NAME => delivery(&typed(message)),
        v1::EndedAttempt::NAME => ended_attempt(&typed(message)),
        v1::Event::NAME => event(&typed(message)),
        v1::Job::NAME => job(&typed(message)),
        v1::LogHit::NAME => log_hit(&typed(message)),
        v1::Project::NAME => project(&typed(message)),
        v1::Run::NAME => run(&typed(message)),
        v1::Test::NAME => test(&typed(message)),
        v1::TestReport::NAME => test_report(&typed(message)),
        _ => return,
    };
    match keep {
        Keep::Derived => merge(json, derived),
        Keep::Protobuf => {
            let protobuf = std::mem::replace(json, derived);
            merge(json, protobuf);
        }
    }
}

fn agent(agent: &v1::AgentInfo) -> Value {
    json!({"state": agent.state_name(), "provisioning": agent.provisioning_name()})
}

fn delivery(delivery: &v1::Delivery) -> Value {
    json!({"run": run_name(delivery.run_id)})
}

fn ended_attempt(attempt: &v1::EndedAttempt) -> Value {
    json!({"failure_class": attempt.failure_class().to_model().map(|class| class.as_str())})
}

fn event(event: &v1::Event) -> Value {
    use v1::event::State;
    let state = match event.state() {
        State::Asks => "asks",
        State::Waits | State::Unspecified => "waits",
        State::Imports => "imports",
        State::Done => "done",
        State::Failed => "failed",
    };
    let mut runs = Vec::from_iter(event.run_ids.iter().copied().filter_map(run_name));
    // In the `Imports` state, the event's last run is the internal run that fetches the commit.
    let import = runs.pop_if(|_| event.state() == State::Imports);
    json!({"state": state, "runs": runs, "import": import})
}

fn job(job: &v1::Job) -> Value {
    let result = job.conclusion().to_model();
    let (has_started, has_finished) = (job.started_ms > 0, result.is_some());
    json!({
        "job": (job.job_id > 0).then(|| JobId::from_counter(job.job_id).to_string()),
        "result": result.map(|result| result.as_str()),
        "class": job.has_failed().then(|| job.failure_class_name()),
        "allowed": job.is_allowed_failure(),
        "agent": has_started.then_some(&job.agent),
        "started_ms": has_started.then_some(job.started_ms),
        "message": has_finished.then_some(&job.message),
        "finished_ms": has_finished.then_some(job.finished_ms),
    })
}

fn log_hit(hit: &v1::LogHit) -> Value {
    json!({"run": hit.of.and_then(|attempt| run_name(attempt.run_id))})
}

fn project(project: &v1::Project) -> Value {
    let v1::ProjectLimits { slots, queued, requests, kept } = project.limits.unwrap_or_default();
    let [slots, queued, requests, kept] =
        [slots, queued, requests, kept].map(|max| max.filter(|max| *max > 0));
    json!({
        "right": project.right().to_model().map(|right| right.to_string()),
        "forks": project.forks_name(),
        "own_results": project.own_results_name(),
        "limits": {"slots": slots, "queued": queued, "requests": requests, "kept": kept},
    })
}

fn run(run: &v1::Run) -> Value {
    json!({
        "run": run_name(run.run_id),
        "state": run.state_name(),
        "submitted_by": run.principal,
        "trust": run.trust_name(),
        "part": (!run.part.is_empty()).then_some(&run.part),
        "link": run.link(),
        "event": run.event_name,
        "event_number": run.event,
        "began_ms": run.began_ms(),
    })
}

fn test(test: &v1::Test) -> Value {
    json!({"since": run_name(test.since_run_id)})
}

fn test_report(report: &v1::TestReport) -> Value {
    json!({"last_run": run_name(report.last_run_id)})
}

/// Formats a run ID as `run-7`. Returns `None` for 0, which means no run.
fn run_name(id: u64) -> Option<String> {
    (id > 0).then(|| RunId::from_counter(id).to_string())
}

fn typed<T: Message + Default>(message: &DynamicMessage) -> T {
    message.transcode_to().expect("the type was selected by the message's name")
}

fn merge(object: &mut Value, more: Value) {
    if let (Value::Object(object), Value::Object(more)) = (object, more) {
        object.extend(more);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that `json` has all members of the object `want`.
    #[track_caller]
    fn assert_members(json: &Value, want: &Value) {
        for (name, value) in want.as_object().unwrap() {
            assert_eq!(json.get(name), Some(value), "`{name}` in {json}");
        }
    }

    #[test]
    fn run_has_protobuf_fields_and_derived_fields() {
        let run = v1::Run {
            run_id: 7,
            event: 3,
            event_name: "push".to_owned(),
            trust: v1::Trust::Own.into(),
            conclusion: v1::Conclusion::Failure.into(),
            ..Default::default()
        };
        let want = json!({
            "run_id": 7, "conclusion": "CONCLUSION_FAILURE", "retries": 0,
            "run": "run-7", "state": "failure", "trust": "own", "part": null,
            "event": "push", "event_number": 3,
        });
        assert_members(&json_of(&run), &want);
        let want = json!({"run": "run-7", "trust": "TRUST_OWN", "part": "", "event": 3});
        assert_members(&web_json_of(&run), &want);
    }

    #[test]
    fn nested_messages_have_derived_fields() {
        let queued = v1::Job { job_id: 1, ..Default::default() };
        let timed_out = v1::Job {
            job_id: 2,
            agent: "a1".to_owned(),
            started_ms: 10,
            finished_ms: 20,
            conclusion: v1::Conclusion::Cancelled.into(),
            failure_class: v1::FailureClass::Timeout.into(),
            ..Default::default()
        };
        let run = v1::Run { run_id: 7, jobs: vec![queued, timed_out], ..Default::default() };
        let timeline = json_of(&v1::Timeline { run: Some(run.clone()), ..Default::default() });
        assert_eq!(timeline["run"], json_of(&run));
        let jobs = &timeline["run"]["jobs"];
        let want = json!({
            "job": "job-1", "result": null, "class": null, "agent": null, "message": null,
            "started_ms": null, "finished_ms": null,
        });
        assert_members(&jobs[0], &want);
        let want = json!({
            "job": "job-2", "result": "cancelled", "class": "timeout", "agent": "a1", "message": "",
            "started_ms": 10, "finished_ms": 20,
        });
        assert_members(&jobs[1], &want);
    }

    #[test]
    fn import_run_is_listed_apart_from_workflow_runs() {
        let of = |state: v1::event::State| {
            json_of(&v1::Event { state: state.into(), run_ids: vec![4, 5], ..Default::default() })
        };
        let want = json!({"state": "imports", "runs": ["run-4"], "import": "run-5"});
        assert_members(&of(v1::event::State::Imports), &want);
        let want = json!({"state": "done", "runs": ["run-4", "run-5"], "import": null});
        assert_members(&of(v1::event::State::Done), &want);
    }

    #[test]
    fn project_limit_of_zero_is_null() {
        let limits = v1::ProjectLimits { slots: Some(0), kept: Some(5), ..Default::default() };
        let project = v1::Project {
            limits: Some(limits),
            right: v1::Right::Run.into(),
            ..Default::default()
        };
        let limits = json!({"slots": null, "queued": null, "requests": null, "kept": 5});
        assert_members(&json_of(&project), &json!({"limits": limits, "right": "run"}));
    }

    #[test]
    fn enum_value_from_a_newer_farm_is_written_as_a_number() {
        let job = v1::Job { status: 99, ..Default::default() };
        assert_eq!(json_of(&job)["status"], 99);
    }
}
