//! Selects a farm from the command line, the environment or the context file of `stead login`.
//!
//! A context file contains the endpoints of a farm's coordinators and the directory of the client
//! certificate.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use steading_proto::endpoint::Endpoint;

use steading_proto::tls::Identity;

use crate::args;
use crate::client::coordinators::Coordinators;
use crate::client::oidc_login::{OidcLogin, PIN_VAR};
use crate::env::non_empty_env_var;
use crate::ui::exit::Failure;
use crate::ui::text::quoted_path;

/// Environment variable with the coordinator endpoints.
const COORDINATOR_VAR: &str = "STEADING_COORDINATOR";

/// Environment variable with the path of the context file.
pub const CONTEXT_VAR: &str = "STEADING_CONTEXT";

/// The contents of a context file.
#[derive(Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    pub coordinators: Vec<String>,
    /// Directory of the client certificate. A relative path is resolved against the context file's
    /// directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<PathBuf>,
}

/// The farm that the user selected.
#[derive(Debug)]
pub struct SelectedFarm {
    pub coordinators: Coordinators,
    /// The farm's endpoints, separated by commas, for use in messages.
    pub name: String,
    /// Options that a suggested command needs to select the same farm, such as
    /// ` --coordinator ENDPOINT`.
    pub arguments: String,
}

/// The farm settings from the command line and the environment.
#[derive(Debug, PartialEq, Eq)]
struct FarmSelection {
    coordinator: Option<String>,
    context: Option<PathBuf>,
    /// The options that came from the command line, which suggested commands must repeat.
    arguments: String,
}

/// Writes a context file atomically, because other processes may be reading it.
///
/// # Errors
///
/// Any I/O error.
pub fn store(path: &Path, context: &Context) -> anyhow::Result<()> {
    let text = serde_json::to_vec_pretty(context)?;
    let new = path.with_extension(format!("new-{}", std::process::id()));
    let written = std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, path));
    written.with_context(|| format!("cannot write `{}`", path.display()))
}

impl Context {
    /// Reads a context file.
    ///
    /// # Errors
    ///
    /// [`Failure::Usage`] if the file is unreadable or invalid.
    pub fn load(path: &Path) -> Result<Self, Failure> {
        let read = || -> anyhow::Result<Self> {
            let mut context: Self = serde_json::from_str(&steading_base::read_text_file(path)?)?;
            if let (Some(identity), Some(folder)) = (&mut context.identity, path.parent()) {
                *identity = folder.join(&identity);
            }
            Ok(context)
        };
        let read = read().with_context(|| format!("cannot read context file `{}`", path.display()));
        read.map_err(Failure::Usage)
    }
}

/// Returns the farm that the command line or the environment selects, if any.
///
/// # Errors
///
/// [`Failure::Usage`] if the endpoints or the context file are invalid.
pub fn find(farm: &args::Farm) -> Result<Option<SelectedFarm>, Failure> {
    selection(farm, non_empty_env_var).map(resolved).transpose()
}

/// Like [`find`], but falls back to the farm of `stead login`.
///
/// # Errors
///
/// [`Failure::Usage`] if no farm is selected, or if the endpoints or the context file are invalid.
pub fn require(farm: &args::Farm) -> Result<SelectedFarm, Failure> {
    if let Some(resolved) = find(farm)? {
        return Ok(resolved);
    }
    logged_in_farm()?.ok_or_else(|| {
        Failure::usage(format!(
            "no farm specified\n  \
             hint: run `stead login`, pass --coordinator or --context, or set {COORDINATOR_VAR} or \
             {CONTEXT_VAR} (`stead dev` prints the value for a trial farm)"
        ))
    })
}

/// Returns the farm in the default context file, if the user has logged in.
///
/// # Errors
///
/// [`Failure::Usage`] if the context file or its certificate is unusable.
pub fn logged_in_farm() -> Result<Option<SelectedFarm>, Failure> {
    default_path().filter(|path| path.exists()).map(|path| load(&path)).transpose()
}

/// Whether the environment or a login selects a farm for commands that have no farm options.
pub fn has_default_farm() -> bool {
    selection(&args::Farm::default(), non_empty_env_var).is_some()
        || default_path().is_some_and(|it| it.exists())
}

/// The default location of the context file. `None` if neither `XDG_CONFIG_HOME` nor `HOME` is set.
pub fn default_path() -> Option<PathBuf> {
    let of = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let config = of("XDG_CONFIG_HOME").map(PathBuf::from);
    let config = config.or_else(|| Some(PathBuf::from(of("HOME")?).join(".config")))?;
    Some(config.join("steading").join("context.json"))
}

/// Returns the farm that a context file describes.
///
/// # Errors
///
/// [`Failure::Usage`] if the file is unreadable or invalid.
pub fn load(path: &Path) -> Result<SelectedFarm, Failure> {
    let arguments = format!(" --context {}", quoted_path(path));
    resolved(FarmSelection { coordinator: None, context: Some(path.to_owned()), arguments })
}

/// Merges the command line with the environment, giving precedence to the command line.
///
/// Explicit endpoints override the endpoints in a context file. The file then provides only the
/// certificate.
fn selection(
    farm: &args::Farm,
    variable: impl Fn(&str) -> Option<String>,
) -> Option<FarmSelection> {
    let of_environment = || variable(COORDINATOR_VAR).filter(|_| farm.context.is_none());
    let coordinator = farm.coordinator.clone().or_else(of_environment);
    let context = farm.context.clone().or_else(|| variable(CONTEXT_VAR).map(PathBuf::from));
    let mut arguments = String::new();
    arguments.extend(farm.coordinator.iter().map(|it| format!(" --coordinator {it}")));
    arguments.extend(farm.context.iter().map(|it| format!(" --context {}", quoted_path(it))));
    let some = coordinator.is_some() || context.is_some();
    some.then_some(FarmSelection { coordinator, context, arguments })
}

fn resolved(selection: FarmSelection) -> Result<SelectedFarm, Failure> {
    let is_secure = |endpoint: &Endpoint| matches!(endpoint, Endpoint::Tls(_));
    let resolved = selection.coordinator.as_deref().map(Endpoint::parse_list).transpose()?;
    // Load the context's certificate only if an endpoint may use TLS.
    let wants = resolved.as_ref().is_none_or(|endpoints| endpoints.iter().any(is_secure));
    let context = selection.context.as_deref().filter(|_| wants).map(Context::load).transpose()?;
    // Use the certificate from `stead login` if an explicit endpoint belongs to that login's farm.
    let context = context.or_else(|| {
        let login =
            Context::load(&default_path().filter(|_| std::env::var_os(PIN_VAR).is_none())?).ok()?;
        let known = Endpoint::parse_list(&login.coordinators.join(",")).ok()?;
        resolved?.iter().any(|endpoint| known.contains(endpoint)).then_some(login)
    });
    let (listed, identity) = match context {
        Some(context) => (Some(context.coordinators.join(",")), context.identity),
        None => (None, None),
    };
    let file = selection.context.or_else(default_path);
    let name = selection.coordinator.or(listed).unwrap_or_default();
    let endpoints = Endpoint::parse_list(&name)?;
    let secure = endpoints.iter().any(is_secure);
    let identity = match identity {
        Some(dir) if secure => {
            let loaded = Identity::load(&dir);
            let loaded = loaded
                .with_context(|| format!("cannot load the certificate in `{}`", dir.display()));
            Some(loaded.map_err(Failure::Usage)?)
        }
        None if secure => {
            if let Some(guest) = OidcLogin::from_environment(&endpoints)? {
                let coordinators = Coordinators::with_oidc(endpoints, guest);
                return Ok(SelectedFarm { coordinators, name, arguments: selection.arguments });
            }
            return Err(Failure::usage(format!(
                "no client certificate for `{name}`\n  \
                 hint: run `stead login` for this farm, or select a context file that has an \
                 `identity` with --context or {CONTEXT_VAR}; in another CI system, set {PIN_VAR}; if the \
                 farm's addresses have changed, update `coordinators` in your context file"
            )));
        }
        _ => None,
    };
    let coordinators = Coordinators::from_context(endpoints, identity, file);
    Ok(SelectedFarm { coordinators, name, arguments: selection.arguments })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_overrides_environment() {
        check("", "", "nothing");
        check("", "COORDINATOR=e", "e -");
        check("", "COORDINATOR=e CONTEXT=f", "e f");
        check("coordinator=a", "COORDINATOR=e CONTEXT=f", "a f --coordinator a");
        check("context=c", "COORDINATOR=e CONTEXT=f", "- c --context c");
        check("coordinator=a context=c", "", "a c --coordinator a --context c");
    }

    #[test]
    fn identity_path_is_relative_to_the_context_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("context.json");
        std::fs::write(&path, r#"{"coordinators": ["unix:/s"], "identity": "me"}"#).unwrap();
        let context = Context::load(&path).unwrap();
        assert_eq!(context.identity, Some(dir.path().join("me")));
        std::fs::write(&path, r#"{"coordinator": "unix:/s"}"#).unwrap();
        let error = Context::load(&path).unwrap_err().to_string();
        assert!(error.contains("unknown field `coordinator`"), "{error}");
    }

    fn check(line: &str, environment: &str, want: &str) {
        let value = |text: &str, name: &str| {
            let all = text.split(' ').filter_map(|word| word.split_once('='));
            all.into_iter().find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
        };
        let farm = args::Farm {
            coordinator: value(line, "coordinator"),
            context: value(line, "context").map(PathBuf::from),
        };
        let variable = |name: &str| value(environment, name.strip_prefix("STEADING_").unwrap());
        let got = selection(&farm, variable).map_or("nothing".to_owned(), |selection| {
            let context = selection.context.map(|path| path.display().to_string());
            let or = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
            format!("{} {}{}", or(selection.coordinator), or(context), selection.arguments)
        });
        assert_eq!(got, want, "{line} / {environment}");
    }

    #[test]
    fn context_file_is_written_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.json");
        let context = Context { coordinators: vec!["unix:/s".into()], identity: None };
        store(&path, &context).unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| (0..1_000).for_each(|_| store(&path, &context).unwrap()));
            while !writer.is_finished() {
                Context::load(&path).unwrap();
            }
        });
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is left beside it");
    }
}
