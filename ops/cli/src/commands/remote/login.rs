//! `stead login`: exchanges a join token for a client certificate and writes a context file.

use std::path::{Path, PathBuf};

use serde_json::json;
use steading_model::Role;
use steading_proto::endpoint::Endpoint;
use steading_proto::tls::{self, EnrollError, JoinToken};

use crate::args;
use crate::client::context::{self, CONTEXT_VAR, Context};
use crate::client::coordinators::{Coordinators, discover_endpoints};
use crate::env::non_empty_env_var;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{count, quoted_path};

/// Redeems the join token and writes the context file. The file lists the endpoints from the
/// command line first, followed by the farm's other coordinators.
///
/// # Errors
///
/// [`Failure`] if the token is rejected or the files cannot be written.
pub(crate) async fn run(args: args::Login) -> Result<(), Failure> {
    let token: JoinToken = args
        .token
        .parse()
        .map_err(|error| Failure::usage(format!("`--token` is not a valid join token: {error}")))?;
    let named = Endpoint::parse_list(&args.coordinator)?;
    let mut endpoints: Vec<String> = named.iter().map(ToString::to_string).collect();
    if endpoints.iter().any(|endpoint| !endpoint.starts_with("https://")) {
        return Err(Failure::usage(
            "login requires coordinator addresses of the form https://HOST:PORT\n  \
             hint: local unix: and http:// addresses work without logging in",
        ));
    }
    let from_environment = non_empty_env_var(CONTEXT_VAR).map(std::path::absolute).transpose()?;
    if let Some(there) =
        from_environment.as_ref().filter(|it| args.context.is_none() && it.is_file())
    {
        return Err(Failure::usage(format!(
            "{CONTEXT_VAR} points to an existing context file\n  \
             hint: pass --context {} to replace that file, or choose another file",
            quoted_path(there)
        )));
    }
    let is_named = args.context.is_some() || from_environment.is_some();
    let path = match args.context.or_else(|| from_environment.clone()) {
        Some(path) => std::path::absolute(path)?,
        None => context::default_path().ok_or_else(|| {
            Failure::usage(
                "cannot choose a location for the context file, because HOME is not set\n  \
                 hint: pass --context FILE",
            )
        })?,
    };
    let name = args.name.unwrap_or_default();
    if path.is_dir() {
        let file = path.display();
        return Err(Failure::usage(format!(
            "`{file}` is a directory\n  hint: pass --context {file}/context.json"
        )));
    }
    let identity = identity_dir(&path);
    // The context files `farm` and `farm.json` both map to the certificate directory
    // `farm.identity`. Do not overwrite the other file's certificate.
    let twins = ["", "json"].map(|ending| identity.with_extension(ending));
    if !path.exists() && twins.iter().any(|it| it.is_file()) && tls::IdentityFiles::exist(&identity)
    {
        return Err(Failure::usage(format!(
            "`{}` already contains a certificate, which may belong to another context file\n  \
             hint: choose another file with --context",
            identity.display()
        )));
    }
    let before = tls::Identity::load(&identity).ok().map(|it| it.current().certified.id.clone());
    // Do not replace an admin login by accident. The farm's only admin may just be trying out a CI
    // server's token, and would lose admin access.
    if let Some(admin) =
        before.as_ref().filter(|it| !is_named && it.role() == Role::Admin && it.id() != name)
    {
        let own = name
            .is_empty()
            .then(|| format!("if the token is for `{0}`, pass --name {0}; otherwise ", admin.id()));
        return Err(Failure::usage(format!(
            "logging in would replace your login as admin `{}`; the token was not used\n  \
             hint: {}keep both logins with --context FILE, or replace the admin login with \
             --context {}",
            admin.id(),
            own.unwrap_or_default(),
            quoted_path(&path)
        )));
    }
    let joined = tls::log_in(&endpoints, &token, &name, &identity).await;
    let joined = joined.map_err(|error| match error {
        EnrollError::Refused(status)
            if name.is_empty() && status.code() == tonic::Code::InvalidArgument =>
        {
            Failure::usage("the token does not specify a name\n  hint: choose a name with --name")
        }
        EnrollError::Refused(status) => Failure::usage(status.message()),
        EnrollError::Files(error) => Failure::from_user_path(error.into()),
        error => Failure::Farm(error.into()),
    })?;
    let id = joined.identity.current().certified.id.to_string();
    let mut others =
        discover_endpoints(&Coordinators::new(named, Some(joined.identity)), true).await;
    // Count only the endpoints that the farm reported. The user's endpoint may be an alias of one
    // of them, and would be counted twice.
    let known = if others.is_empty() { endpoints.len() } else { others.len() };
    let known = count(known as u64, "coordinator");
    others.retain(|other| !endpoints.contains(other));
    endpoints.extend(others);
    let context = Context {
        coordinators: endpoints,
        identity: Some(relative_identity_path(&path, &identity)),
    };
    context::store(&path, &context).map_err(Failure::from_user_path)?;
    crate::commands::remote::door::tokens(&path, Some(&args.token))?;
    let (name, file) = (id.rsplit('/').next().unwrap_or(&id), path.display());
    // Write to stdout only for scripts. The message for interactive users goes to stderr below.
    if args.json {
        let (file, all) = (file.to_string(), context.coordinators);
        output::line(json!({ "id": id, "name": name, "context": file, "coordinators": all }))?;
    } else if !std::io::IsTerminal::is_terminal(&std::io::stdout()) {
        output::line(&id)?;
    }
    output::eprint_wrapped(format!(
        "logged in as `{name}` to a farm with {known}; saved the context to `{file}`\n"
    ));
    if let Some(before) = before {
        let before = before.id();
        output::eprint_wrapped(format!(
            "note: replaced the login of `{before}` but reused its private key; if that key has \
             leaked, delete `{}` and log in with a new token for this name\n",
            identity.display()
        ));
    }
    if from_environment.or_else(context::default_path).as_ref() != Some(&path) {
        eprintln!(
            "to use this context file, run:\n  export STEADING_CONTEXT={}",
            quoted_path(&path)
        );
    }
    eprintln_wrapped!(
        "next: check the farm with `stead status`, or run a workflow with `stead submit --wait`"
    );
    Ok(())
}

/// The certificate directory for a context file: `farm.identity` for `farm.json`, and
/// `farm.ci.identity` for `farm.ci`.
///
/// The file's `identity` field is ignored, because in a copied file it still points to the
/// original's directory.
fn identity_dir(context: &Path) -> PathBuf {
    let mut longer = context.as_os_str().to_owned();
    longer.push(".identity");
    match context.extension().is_some_and(|it| it == "json") {
        true => context.with_extension("identity"),
        false => longer.into(),
    }
}

/// Makes the certificate directory relative to the context file if both have the same parent, so
/// that they can be moved together.
fn relative_identity_path(context: &Path, identity: &Path) -> PathBuf {
    let name = identity.file_name().filter(|_| identity.parent() == context.parent());
    name.map_or_else(|| identity.to_owned(), PathBuf::from)
}
