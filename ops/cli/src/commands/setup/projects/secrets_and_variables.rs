//! `stead secret` and `stead variable`: manage the values that a project's workflows read from the
//! `secrets` and `vars` contexts.

use std::fs::File;
use std::io::{self, BufRead as _, IsTerminal as _, Read};
use std::os::fd::AsFd as _;
use std::path::Path;

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use serde_json::json;
use steading_base::{blocking, now_ms};
use steading_model::limits::VALUE_BYTES_MAX;
use steading_proto::v1::projects_client::ProjectsClient;
use steading_proto::v1::{self, ValueKind};

use super::args::{Secret, SecretCommand, Variable, VariableCommand};
use super::{print_table, with_farm};
use crate::args::ProjectArgs;
use crate::farm_handle::FarmHandle;
use crate::signals::Signals;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::text::{clean, count, row};

/// How long to wait for further pasted input after the first line, in milliseconds.
const PASTE_TIMEOUT_MS: u16 = 100;

/// Maximum number of characters of a variable's value in the table.
const VALUE_CHARS_MAX: usize = 30;

/// Lists, sets or removes secrets.
///
/// # Errors
///
/// [`Failure`] if no farm is selected, the farm rejects the request, or the value cannot be read.
pub(crate) async fn secret(Secret { verb, environment, of }: Secret) -> Result<Outcome, Failure> {
    let kind = ValueKind::Secret;
    let repeatable = matches!(verb, SecretCommand::Set { repeatable: true, .. });
    let (name, value, trusted_only) = match verb {
        SecretCommand::List => {
            return list(&of, kind, environment).await.map(|()| Outcome::Success);
        }
        SecretCommand::Remove { name } => (name, None, None),
        // Reject `NAME=VALUE`, which would leave the secret in the shell history. The error must
        // not repeat the argument.
        SecretCommand::Set { name, .. } if name.contains('=') => {
            return Err(Failure::usage(
                "the secret name must not contain `=`\n  \
                 hint: pass only the name, and provide the value on stdin or with --from-file",
            ));
        }
        SecretCommand::Set { name, from_file: Some(file), trusted_only, .. } => {
            (name, Some(read_from_file(&file)?), trusted_only)
        }
        SecretCommand::Set { name, from_file: None, trusted_only, .. } => {
            let Some(value) = read_from_stdin(&name).await? else {
                return Ok(Outcome::Interrupted);
            };
            (name, Some(value), trusted_only)
        }
    };
    let name = qualified_name(environment, name);
    set(&of, v1::SetValueRequest { name, value, trusted_only, repeatable, ..request(&of, kind) })
        .await?;
    Ok(Outcome::Success)
}

/// Lists, sets or removes variables.
///
/// # Errors
///
/// [`Failure`] if no farm is selected or the farm rejects the request.
pub(crate) async fn variable(Variable { verb, environment, of }: Variable) -> Result<(), Failure> {
    let kind = ValueKind::Variable;
    let (name, value) = match verb {
        VariableCommand::List => return list(&of, kind, environment).await,
        VariableCommand::Set { name, value } => (name, Some(value)),
        VariableCommand::Remove { name } => (name, None),
    };
    set(
        &of,
        v1::SetValueRequest {
            name: qualified_name(environment, name),
            value,
            ..request(&of, kind)
        },
    )
    .await
}

async fn list(
    of: &ProjectArgs,
    kind: ValueKind,
    environment: Option<String>,
) -> Result<(), Failure> {
    let request = v1::ListValuesRequest {
        project: of.project.clone(),
        kind: kind.into(),
        environment: environment.unwrap_or_default(),
    };
    let is_secret = kind == ValueKind::Secret;
    with_farm(&of.coordinated, async |farm: &FarmHandle| {
        let what = format!("list {}s", noun(kind));
        let listed = farm.request(&what, &request, ProjectsClient::list_values).await?;
        let mut rows =
            vec![row(["NAME", if is_secret { "AVAILABLE TO" } else { "VALUE" }, "AGE", "BY"])];
        for it in listed.values {
            let age_ms = now_ms().saturating_sub(it.at_ms);
            let mut object =
                json!({ "name": it.name, "by": it.by, "at_ms": it.at_ms, "age_ms": age_ms });
            let second = if is_secret {
                object["trusted_only"] = it.trusted_only.into();
                object["lost"] = it.lost.into();
                object["repeatable"] = it.repeatable.into();
                match it.lost {
                    true => "none (encryption key lost)".to_owned(),
                    false => runs(it.trusted_only, it.repeatable),
                }
            } else {
                object["value"] = it.value.as_str().into();
                let more = it.value.chars().nth(VALUE_CHARS_MAX).map(|_| '…');
                it.value.chars().take(VALUE_CHARS_MAX).chain(more).collect()
            };
            if of.json {
                output::line(object)?;
            }
            rows.push(row([&it.name, &second, &age(age_ms), &it.by]));
        }
        let (noun, environment_suffix) = (noun(kind), environment_suffix(&request.environment));
        print_table(
            &rows,
            of.json,
            &format!("project `{}` has no {noun}s{environment_suffix}", of.project),
        )?;
        if !listed.environments.is_empty() && !of.json {
            let names = clean(&listed.environments.join("`, `")).to_string();
            output::eprint_wrapped(format!(
                "note: these environments have their own {noun}s, which `--environment` lists: \
                 `{names}`\n"
            ));
        }
        Ok(())
    })
    .await
}

async fn set(of: &ProjectArgs, request: v1::SetValueRequest) -> Result<(), Failure> {
    let (kind, project) = (request.kind(), &of.project);
    let (noun, name) = (noun(kind), clean(&request.name).to_ascii_uppercase());
    let (environment, own) = name.rsplit_once('/').unwrap_or(("", &name));
    let environment_suffix = environment_suffix(environment);
    with_farm(&of.coordinated, async |farm: &FarmHandle| {
        let what = format!("change the {noun}");
        let set = farm.request(&what, &request, ProjectsClient::set_value);
        let v1::SetValueResponse { existed, open_to_all, trusted_only, project_is_new } =
            set.await?;
        if project_is_new {
            super::get_or_create::warn_possible_typo(project);
        }
        let done = match (request.value.is_some(), existed) {
            (true, false) => "set",
            (true, true) => "replaced",
            (false, true) => "removed",
            (false, false) => {
                return Err(Failure::usage(format!(
                    "project `{project}` has no {noun} `{own}`{environment_suffix}; see `stead {noun} list`"
                )));
            }
        };
        let is_new_secret = kind == ValueKind::Secret && request.value.is_some();
        if is_new_secret && open_to_all && !trusted_only && farm.local_state_dir().is_none() {
            output::eprint_wrapped(crate::ui::suggested_commands::rewrite_commands(&format!(
                "warning: every user of the farm can run jobs in project `{project}`, and a job \
                 can print this secret\n  \
                 hint: review the grants with `stead grant list`; `stead grant remove '*' \
                 --project PROJECT` removes a grant to every user\n"
            )));
        }
        if of.json {
            return output::line(json!({ "project": project, "name": name, "done": done }));
        }
        let whose = if is_new_secret {
            format!("; available to {}", runs(trusted_only, request.repeatable))
        } else {
            String::new()
        };
        output::line(format_args!("{done} {noun} `{own}`{environment_suffix} of project `{project}`{whose}"))
    })
    .await
}

fn environment_suffix(environment: &str) -> String {
    match environment {
        "" => String::new(),
        name => format!(" in environment `{}`", clean(name).to_ascii_lowercase()),
    }
}

fn qualified_name(environment: Option<String>, name: String) -> String {
    Vec::from_iter(environment.into_iter().chain([name])).join("/")
}

fn request(of: &ProjectArgs, kind: ValueKind) -> v1::SetValueRequest {
    v1::SetValueRequest { project: of.project.clone(), kind: kind.into(), ..Default::default() }
}

fn read_from_file(file: &Path) -> Result<String, Failure> {
    let read = File::open(file).and_then(read_value);
    read.map_err(|error| Failure::usage(format!("cannot read `{}`: {error}", file.display())))
}

/// Reads a secret from stdin. On a terminal, prompts for one line with echo disabled. Returns
/// `None` if the user interrupts the prompt.
async fn read_from_stdin(name: &str) -> Result<Option<String>, Failure> {
    let read = match tcgetattr(io::stdin()).ok().filter(|_| io::stdin().is_terminal()) {
        None => blocking(|| read_value(io::stdin())).await,
        Some(shown) => {
            let mut signals = Signals::catch()?;
            let mut unseen = shown.clone();
            unseen.local_flags.remove(LocalFlags::ECHO);
            tcsetattr(io::stdin(), SetArg::TCSANOW, &unseen).map_err(anyhow::Error::from)?;
            eprint!("enter the value of {} (one line, input is hidden): ", clean(name));
            let line = blocking(|| io::stdin().lock().lines().next().unwrap_or(Ok(String::new())));
            let line = tokio::select! { line = line => Some(line), () = signals.next() => None };
            // Detect and discard any further pasted input, including an incomplete line. That input
            // must not reach the shell, and the secret must not be silently truncated.
            unseen.local_flags.remove(LocalFlags::ICANON);
            tcsetattr(io::stdin(), SetArg::TCSANOW, &unseen).map_err(anyhow::Error::from)?;
            let stdin = io::stdin();
            let more = poll(&mut [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)], PASTE_TIMEOUT_MS);
            tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &shown).map_err(anyhow::Error::from)?;
            eprintln!();
            let Some(line) = line else { return Ok(None) };
            if more.is_ok_and(|ready| ready > 0) {
                return Err(Failure::usage(
                    "the secret was not set, because the input has more than one line\n  \
                     hint: use --from-file for multi-line values",
                ));
            }
            line
        }
    };
    let text = read.map_err(anyhow::Error::from)?;
    let text = text.map_err(|error| Failure::usage(format!("cannot read the value: {error}")))?;
    let line = text.strip_suffix('\n').map(|line| line.strip_suffix('\r').unwrap_or(line));
    Ok(Some(line.unwrap_or(&text).to_owned()))
}

/// Reads a value of at most `VALUE_BYTES_MAX` bytes, plus a trailing line ending.
fn read_value(from: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if from.take(VALUE_BYTES_MAX as u64 + 3).read_to_end(&mut bytes)? > VALUE_BYTES_MAX + 2 {
        return Err(io::Error::other("the value is larger than 48 KiB"));
    }
    String::from_utf8(bytes).map_err(|_| {
        io::Error::other("the value is not valid UTF-8; encode it first, for example with `base64`")
    })
}

const fn noun(kind: ValueKind) -> &'static str {
    match kind {
        ValueKind::Secret => "secret",
        ValueKind::Variable | ValueKind::Unspecified => "variable",
    }
}

fn runs(trusted_only: bool, repeatable: bool) -> String {
    let runs = if trusted_only { "trusted runs" } else { "trusted and regular runs" };
    format!("{runs}{}", if repeatable { " (repeatable)" } else { "" })
}

/// Formats an age in whole days, hours or minutes.
fn age(ms: u64) -> String {
    let units = [(86_400_000, "day"), (3_600_000, "hour"), (60_000, "minute")];
    let unit = units.into_iter().find(|(unit_ms, _)| ms >= *unit_ms);
    unit.map_or_else(|| "new".to_owned(), |(unit_ms, name)| count(ms / unit_ms, name))
}
