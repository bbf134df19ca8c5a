//! Recognizes and edits the engine API requests that depend on a job's paths or network.
//!
//! Bodies are edited as plain JSON, so that fields of newer API versions are preserved.

use bollard::models::PortMap;
use hyper::Method;
use serde::Deserialize as _;
use serde_json::Value;

use crate::containers::spec::mounts::map_bind_source;
use crate::containers::spec::ports::fixed_host_ports;

/// What a request does, as far as the proxy is concerned.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Operation {
    CreateContainer,
    CreateVolume,
    /// Starts or restarts the container with this name or ID.
    Start(String),
    /// Stops or removes a container.
    Stop,
    Other,
}

impl Operation {
    pub(super) fn of(method: &Method, path: &str) -> Self {
        let mut segments = path.split('/').filter(|segment| !segment.is_empty()).peekable();
        let is_version = |segment: &&str| {
            segment.strip_prefix('v').is_some_and(|rest| rest.starts_with(char::is_numeric))
        };
        segments.next_if(is_version);
        match (method.as_str(), Vec::from_iter(segments).as_slice()) {
            ("POST", ["containers", "create"]) => Self::CreateContainer,
            ("POST", ["volumes", "create"]) => Self::CreateVolume,
            ("POST", ["containers", name, "start" | "restart"]) => Self::Start((*name).to_owned()),
            ("POST", ["containers", _, "stop" | "kill"]) | ("DELETE", ["containers", _]) => {
                Self::Stop
            }
            _ => Self::Other,
        }
    }
}

/// Applies `translate` to the host paths in a request to create a container.
pub(super) fn translate_container(body: &mut Value, translate: impl Fn(&str) -> String) {
    for bind in array(body, "/HostConfig/Binds") {
        edit(bind, "", |bind| map_bind_source(bind, &translate));
    }
    for mount in array(body, "/HostConfig/Mounts") {
        if mount["Type"] == "bind" {
            edit(mount, "/Source", &translate);
        } else if let Some(options) = mount.pointer_mut("/VolumeOptions/DriverConfig/Options") {
            translate_volume_options(options, &translate);
        }
    }
}

/// Applies `translate` to the host path in a request to create a volume.
pub(super) fn translate_volume(body: &mut Value, translate: impl Fn(&str) -> String) {
    if let Some(options) = body.get_mut("DriverOpts") {
        translate_volume_options(options, translate);
    }
}

/// Whether the container to create is removed when the client that waits for it has finished, as
/// with `docker run --rm` in the foreground.
pub(super) fn is_short_lived(body: &Value) -> bool {
    body["AttachStdout"] == true && body["HostConfig"]["AutoRemove"] == true
}

pub(super) fn uses_host_network(body: &Value) -> bool {
    body["HostConfig"]["NetworkMode"] == "host"
}

/// Returns the fixed host ports that the container to create publishes.
pub(super) fn fixed_ports(body: &Value) -> Vec<u16> {
    fixed_host_ports(PortMap::deserialize(&body["HostConfig"]["PortBindings"]).ok().as_ref())
}

/// The `device` of a volume is a host path if the volume is a bind mount.
fn translate_volume_options(options: &mut Value, translate: impl Fn(&str) -> String) {
    let flags = options["o"].as_str().unwrap_or_default();
    if flags.split(',').any(|flag| matches!(flag, "bind" | "rbind")) {
        edit(options, "/device", translate);
    }
}

fn array<'a>(value: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> {
    value.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

fn edit(value: &mut Value, pointer: &str, change: impl Fn(&str) -> String) {
    if let Some(Value::String(text)) = value.pointer_mut(pointer) {
        *text = change(text);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn operations_are_recognized_with_and_without_an_api_version() {
        for (method, path, expected) in [
            (Method::POST, "/v1.47/containers/create", Operation::CreateContainer),
            (Method::POST, "/volumes/create", Operation::CreateVolume),
            (Method::POST, "/containers/db/restart", Operation::Start("db".to_owned())),
            (Method::DELETE, "/v1.41/containers/create", Operation::Stop),
            (Method::POST, "/v1.41/exec/1/start", Operation::Other),
            (Method::GET, "/containers/create", Operation::Other),
        ] {
            assert_eq!(Operation::of(&method, path), expected, "{method} {path}");
        }
    }

    #[test]
    fn only_host_paths_are_translated() {
        let request = |root: &str| {
            let options = json!({"o": "ro,bind", "device": format!("{root}/c")});
            json!({"Unknown": "/a", "HostConfig": {
                "Binds": [format!("{root}/a:/a:ro"), "/anonymous"],
                "Mounts": [
                    {"Type": "bind", "Source": format!("{root}/b"), "Target": "/b"},
                    {"Type": "volume", "Source": "name"},
                    {"Type": "volume", "VolumeOptions": {"DriverConfig": {"Options": options}}},
                ],
            }})
        };
        let mut body = request("");
        translate_container(&mut body, |path| format!("/host{path}"));
        assert_eq!(body, request("/host"));

        for (flags, expected) in [("bind", "/host/a"), ("addr=server", "/a")] {
            let mut body = json!({"DriverOpts": {"o": flags, "device": "/a"}});
            translate_volume(&mut body, |path| format!("/host{path}"));
            assert_eq!(body["DriverOpts"]["device"], expected);
        }
    }

    #[test]
    fn ports_that_the_engine_chooses_are_not_fixed() {
        let bindings = json!({
            "80/tcp": [{"HostPort": "8080"}, {"HostPort": ""}, {"HostPort": "0"}],
            "81/tcp": null,
        });
        assert_eq!(fixed_ports(&json!({"HostConfig": {"PortBindings": bindings}})), [8080]);
        assert!(fixed_ports(&json!([])).is_empty());
    }
}
