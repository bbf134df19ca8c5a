//! Parses a job's `container:` and `services:`.

use super::step;
use crate::job::{ContainerSpec, Text};
use crate::parse::allowed_contexts;
use crate::parse::name_suggestions::NameSet;
use crate::parse::node_reader::Reader;
use crate::parse::yaml::{Kind, Node};
use crate::workflow::Container;

const KNOWN: [&str; 6] = ["image", "env", "credentials", "options", "ports", "volumes"];

/// Keys that are valid for services but not for the job container.
const SERVICE_ONLY_KEYS: [&str; 2] = ["entrypoint", "command"];

/// Parses `container:`, which is either an image or a mapping. An empty image means no container.
pub(crate) fn read(reader: &mut Reader<'_>, node: &Node) -> Option<Container> {
    if !matches!(node.kind, Kind::Mapping(_)) {
        let image = reader.text(node, "`container`", allowed_contexts::JOB)?;
        return Some(Container { image, ..Container::default() });
    }
    mapping(reader, node, "`container`", &KNOWN)
}

/// Parses `services:` into named service containers.
pub(crate) fn services(reader: &mut Reader<'_>, node: &Node) -> Vec<(String, Container)> {
    if node.text().is_some_and(|text| text.is_empty()) && !node.is_null() {
        return Vec::new();
    }
    if Reader::single_expression(node).is_some() {
        // A single expression supplies all services. It is stored as the image of one unnamed
        // service.
        let image = reader.text(node, "`services`", allowed_contexts::JOB);
        let all = image.map(|image| Container { image, ..Container::default() });
        return all.map(|all| (String::new(), all)).into_iter().collect();
    }
    let (mut services, mut names) = (Vec::new(), NameSet::default());
    let known = [&KNOWN[..], &SERVICE_ONLY_KEYS].concat();
    for (key, value) in reader.mapping(node, "`services`").unwrap_or_default() {
        let Some(name) = reader.non_empty_literal(key, "the service name") else { continue };
        if !names.insert(&name) {
            reader.error(key.place, format!("service `{name}` is already defined"));
        }
        let service = match value.kind {
            Kind::Mapping(_) => mapping(reader, value, "a service", &known),
            _ => {
                let image =
                    reader.non_empty_text(value, "the service image", allowed_contexts::JOB);
                image.map(|image| Container { image, ..Container::default() })
            }
        };
        services.extend(service.map(|service| (name, service)));
    }
    services
}

fn mapping(reader: &mut Reader<'_>, node: &Node, what: &str, known: &[&str]) -> Option<Container> {
    let fields = reader.fields(node, what, known, &[])?;
    let Some(image) = fields.get("image") else {
        // `container: {}` is valid and means no container.
        if !matches!(&node.kind, Kind::Mapping(entries) if entries.is_empty()) {
            reader.error(node.place, format!("`image` is missing in {what}"));
        }
        return None;
    };
    // An empty string means no container, just like an expression that evaluates to an empty
    // string.
    let read = if image.is_null() { Reader::non_empty_text } else { Reader::text };
    let image = read(reader, image, "`image`", allowed_contexts::JOB)?;
    let env =
        fields.get("env").map(|node| step::env(reader, node, allowed_contexts::CONTAINER_ENV));
    let mut text = |name: &str| {
        let node = fields.get(name)?;
        reader.text(node, &format!("`{name}`"), allowed_contexts::JOB)
    };
    let (options, entrypoint, command) = (text("options"), text("entrypoint"), text("command"));
    let mut texts = |name: &str| -> Vec<Text> {
        let Some(node) = fields.get(name) else { return Vec::new() };
        let what = format!("`{name}`");
        if Reader::single_expression(node).is_some() {
            return reader.text(node, &what, allowed_contexts::JOB).into_iter().collect();
        }
        let items = reader.sequence(node, &what).unwrap_or_default();
        items
            .iter()
            .filter_map(|item| reader.non_empty_text(item, &what, allowed_contexts::JOB))
            .collect()
    };
    let (ports, volumes) = (texts("ports"), texts("volumes"));
    let spec = ContainerSpec {
        image: String::new(),
        env: env.unwrap_or_default(),
        credentials: fields.get("credentials").and_then(|node| credentials(reader, node)),
        options,
        ports,
        volumes,
        entrypoint,
        command,
    };
    Some(Container { image, spec })
}

fn credentials(reader: &mut Reader<'_>, node: &Node) -> Option<(Text, Text)> {
    const KNOWN: [&str; 2] = ["username", "password"];
    let fields = reader.fields(node, "`credentials`", &KNOWN, &[])?;
    let [name, password] = KNOWN.map(|name| {
        let Some(node) = fields.get(name) else {
            reader.error(node.place, format!("`{name}` is missing in `credentials`"));
            return None;
        };
        reader.non_empty_text(node, &format!("`{name}`"), allowed_contexts::CREDENTIALS)
    });
    Some((name?, password?))
}
