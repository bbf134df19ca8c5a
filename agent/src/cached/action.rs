//! The messages that a key is the digest of: REAPI's `Action`, its command and its input root.

use bytes::Bytes;
use prost::Message as _;
use steading_cas::hash::digest_of;
use steading_model::{Digest, DigestFunction};
use steading_proto::{reapi, reapi_digest};

use super::around::Around;
use super::fetched::Fetched;
use super::variables::Environment;
use super::{Request, STEADING_DIR};

/// In the script's place within the input root.
const SCRIPT_NODE: &str = "script";
const WORKSPACE_NODE: &str = "workspace";

/// The script's name has the ending that its shell asks for.
pub(super) fn script_name(shell: &[String]) -> String {
    let program = shell.first().map_or("", String::as_str);
    crate::process::script_name(match program.rsplit('/').next().unwrap_or(program) {
        "python" | "python3" => ".py",
        "pwsh" | "powershell" => ".ps1",
        "cmd" => ".cmd",
        _ => ".sh",
    })
}

/// The shell's arguments for a script at this path.
pub(super) fn arguments(shell: &[String], script: &str) -> Vec<String> {
    shell.iter().map(|argument| argument.replace("{0}", script)).collect()
}

/// Names of tools that the job put on PATH, within the input root.
pub(super) fn path_node(at: usize) -> String {
    format!("path-{at:03}")
}

pub(super) fn input_root(
    script: &[u8],
    workspace: &Digest,
    around: &[Around],
    tools: &[Fetched],
) -> Bytes {
    let node = |name: String, digest: &Digest| reapi::DirectoryNode {
        name,
        digest: Some(reapi_digest(digest)),
    };
    let around = around.iter().map(|it| node(format!("around-{}", it.place), &it.tree));
    let tools = tools.iter().enumerate().map(|(at, tool)| node(path_node(at), &tool.tree));
    let root = reapi::Directory {
        files: vec![reapi::FileNode {
            name: SCRIPT_NODE.to_owned(),
            digest: Some(reapi_digest(&digest(script))),
            ..reapi::FileNode::default()
        }],
        directories: around
            .chain(tools)
            .chain([node(WORKSPACE_NODE.to_owned(), workspace)])
            .collect(),
        ..reapi::Directory::default()
    };
    root.encode_to_vec().into()
}

pub(super) fn command(request: &Request, env: &Environment, script_name: &str) -> Bytes {
    let variables = env.told().map(|(name, value)| reapi::command::EnvironmentVariable {
        name: name.clone(),
        value: value.clone(),
    });
    let directory = request.working_directory.trim_matches('/');
    let directory = directory.strip_prefix("./").unwrap_or(directory);
    let working_directory = match directory {
        "" | "." => WORKSPACE_NODE.to_owned(),
        inside => format!("{WORKSPACE_NODE}/{inside}"),
    };
    // In the order in which they are written, because the last one that matches decides.
    let output_paths =
        if request.spec.whole { vec!["**".to_owned()] } else { request.spec.outputs.clone() };
    let command = reapi::Command {
        arguments: arguments(&request.shell, &format!("{STEADING_DIR}/{script_name}")),
        environment_variables: variables.collect(),
        output_paths,
        working_directory,
        ..reapi::Command::default()
    };
    command.encode_to_vec().into()
}

pub(super) fn digest(bytes: &[u8]) -> Digest {
    digest_of(DigestFunction::Blake3, bytes)
}
