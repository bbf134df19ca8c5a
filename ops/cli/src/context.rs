//! Which farm is meant: what the command line says, or else the environment.
//!
//! A context file holds what has to be known of a farm: where its coordinators listen,
//! and the folder of the certificate that is shown to them.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use steading_proto::endpoint::Endpoint;

use steading_proto::tls::Identity;

use crate::args;
use crate::coordinators::Coordinators;
use crate::exit::Failure;
use crate::guest::{Guest, PIN, variable};
use crate::text::quoted_path;

/// Names the coordinators.
const COORDINATOR: &str = "STEADING_COORDINATOR";

/// Names the context file.
pub const CONTEXT: &str = "STEADING_CONTEXT";

/// A context file.
#[derive(Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    pub coordinators: Vec<String>,
    /// The folder of the certificate; beside the file, where it is relative.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<PathBuf>,
}

/// A farm that was named.
#[derive(Debug)]
pub struct Named {
    pub coordinators: Coordinators,
    /// For people: where it is.
    pub name: String,
    /// What a command for people has to say to reach it again: ` --coordinator E`.
    pub arguments: String,
}

/// What was said of a farm, and where.
#[derive(Debug, PartialEq, Eq)]
struct Said {
    coordinator: Option<String>,
    context: Option<PathBuf>,
    /// The command line said so, and has to say so again.
    arguments: String,
}

/// Writes a context, at once: others may read it meanwhile.
///
/// # Errors
///
/// What the file system says.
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
    /// [`Failure::Usage`] where it cannot be read, or holds something else.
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

/// The farm that is named, if one is.
///
/// # Errors
///
/// [`Failure::Usage`] where what names it is wrong.
pub fn find(farm: &args::Farm) -> Result<Option<Named>, Failure> {
    said(farm, variable).map(named).transpose()
}

/// The farm that is named, or else the one of `stead login`: there has to be one.
///
/// # Errors
///
/// [`Failure::Usage`] where none is named, or what names it is wrong.
pub fn require(farm: &args::Farm) -> Result<Named, Failure> {
    if let Some(named) = find(farm)? {
        return Ok(named);
    }
    of_login()?.ok_or_else(|| {
        Failure::usage(format!(
            "no farm specified\n  \
             hint: run `stead login`, pass --coordinator or --context, or set {COORDINATOR} or \
             {CONTEXT} (`stead dev` prints the value for a trial farm)"
        ))
    })
}

/// The farm that `stead login` was told of, if it was.
///
/// # Errors
///
/// [`Failure::Usage`] where it cannot be used any more.
pub fn of_login() -> Result<Option<Named>, Failure> {
    default_path().filter(|path| path.exists()).map(|path| load(&path)).transpose()
}

/// Whether a verb that names no farm may ask one.
pub fn knows_a_farm() -> bool {
    said(&args::Farm::default(), variable).is_some() || default_path().is_some_and(|it| it.exists())
}

/// Where `stead login` writes the context unless told. None: there is no home.
pub fn default_path() -> Option<PathBuf> {
    let of = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let config = of("XDG_CONFIG_HOME").map(PathBuf::from);
    let config = config.or_else(|| Some(PathBuf::from(of("HOME")?).join(".config")))?;
    Some(config.join("steading").join("context.json"))
}

/// The farm of a context file.
///
/// # Errors
///
/// [`Failure::Usage`] where the file, or what it says, is wrong.
pub fn load(path: &Path) -> Result<Named, Failure> {
    let arguments = format!(" --context {}", quoted_path(path));
    named(Said { coordinator: None, context: Some(path.to_owned()), arguments })
}

/// The command line is stronger than the environment, and endpoints are stronger than
/// those of a context, of which then only the certificate counts.
fn said(farm: &args::Farm, variable: impl Fn(&str) -> Option<String>) -> Option<Said> {
    let of_environment = || variable(COORDINATOR).filter(|_| farm.context.is_none());
    let coordinator = farm.coordinator.clone().or_else(of_environment);
    let context = farm.context.clone().or_else(|| variable(CONTEXT).map(PathBuf::from));
    let mut arguments = String::new();
    arguments.extend(farm.coordinator.iter().map(|it| format!(" --coordinator {it}")));
    arguments.extend(farm.context.iter().map(|it| format!(" --context {}", quoted_path(it))));
    let some = coordinator.is_some() || context.is_some();
    some.then_some(Said { coordinator, context, arguments })
}

fn named(said: Said) -> Result<Named, Failure> {
    let is_secure = |endpoint: &Endpoint| matches!(endpoint, Endpoint::Tls(_));
    let named = said.coordinator.as_deref().map(Endpoint::read_all).transpose()?;
    // A certificate is only for those who ask for one.
    let wants = named.as_ref().is_none_or(|endpoints| endpoints.iter().any(is_secure));
    let context = said.context.as_deref().filter(|_| wants).map(Context::load).transpose()?;
    // Who names a coordinator of the farm that they are logged in to.
    let context = context.or_else(|| {
        let login =
            Context::load(&default_path().filter(|_| std::env::var_os(PIN).is_none())?).ok()?;
        let known = Endpoint::read_all(&login.coordinators.join(",")).ok()?;
        named?.iter().any(|endpoint| known.contains(endpoint)).then_some(login)
    });
    let (listed, identity) = match context {
        Some(context) => (Some(context.coordinators.join(",")), context.identity),
        None => (None, None),
    };
    let file = said.context.or_else(default_path);
    let name = said.coordinator.or(listed).unwrap_or_default();
    let endpoints = Endpoint::read_all(&name)?;
    let secure = endpoints.iter().any(is_secure);
    let identity = match identity {
        Some(dir) if secure => {
            let loaded = Identity::load(&dir);
            let loaded = loaded
                .with_context(|| format!("cannot load the certificate in `{}`", dir.display()));
            Some(loaded.map_err(Failure::Usage)?)
        }
        None if secure => {
            if let Some(guest) = Guest::enter(&endpoints)? {
                let coordinators = Coordinators::of_guest(endpoints, guest);
                return Ok(Named { coordinators, name, arguments: said.arguments });
            }
            return Err(Failure::usage(format!(
                "no client certificate for `{name}`\n  \
                 hint: run `stead login` for this farm, or select a context file that has an \
                 `identity` with --context or {CONTEXT}; in another CI system, set {PIN}; if the \
                 farm's addresses have changed, update `coordinators` in your context file"
            )));
        }
        _ => None,
    };
    let coordinators = Coordinators::of_context(endpoints, identity, file);
    Ok(Named { coordinators, name, arguments: said.arguments })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_stronger_than_the_environment() {
        check("", "", "nothing");
        check("", "COORDINATOR=e", "e -");
        check("", "COORDINATOR=e CONTEXT=f", "e f");
        check("coordinator=a", "COORDINATOR=e CONTEXT=f", "a f --coordinator a");
        check("context=c", "COORDINATOR=e CONTEXT=f", "- c --context c");
        check("coordinator=a context=c", "", "a c --coordinator a --context c");
    }

    #[test]
    fn a_context_names_its_folder_beside_itself() {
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
        let got = said(&farm, variable).map_or("nothing".to_owned(), |said| {
            let context = said.context.map(|path| path.display().to_string());
            let or = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
            format!("{} {}{}", or(said.coordinator), or(context), said.arguments)
        });
        assert_eq!(got, want, "{line} / {environment}");
    }

    #[test]
    fn who_reads_a_context_while_it_is_written_finds_a_whole_one() {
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
