//! Maps action repositories to the URLs or directories that they are fetched from, as configured
//! with `--actions`.

use std::path::Path;
use std::str::FromStr;

use steading_workflow::action::{GITHUB, RemoteAction};

use super::DefaultSources;

/// Placeholders for the repository's owner and name in a source location.
const OWNER: &str = "{owner}";
const REPO: &str = "{repo}";

/// One value of `--actions`: `default`, `none` or `PATTERN=SOURCE`. In a list of sources, the first
/// that matches an action applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ActionSource(Rule);

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    /// Matches the actions that [`DefaultSources`] has a location for.
    #[default]
    Default,
    /// Matches every action, and forbids fetching it.
    None,
    Mapping(Mapping),
}

/// Maps action repositories to the location to fetch them from, written as `PATTERN=SOURCE`. The
/// pattern is `*`, `OWNER/*` or `OWNER/REPO`. The source is a Git URL or a directory, and may
/// contain the placeholders `{owner}` and `{repo}`. If it has neither, `/OWNER/REPO` is appended.
/// An action on a server other than GitHub matches only a pattern that begins with that server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Mapping {
    server: String,
    /// `None` matches any owner. The same applies to `repo`.
    owner: Option<String>,
    repo: Option<String>,
    place: String,
}

/// An invalid [`ActionSource`]. The messages never quote the input, which may contain a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseActionSourceError {
    #[error(
        "missing `=`: expected `default`, `none` or PATTERN=SOURCE, such as \
         `*=https://github.com/{{owner}}/{{repo}}`"
    )]
    NoPlace,
    #[error("invalid pattern before `=`: expected `*`, `OWNER/*` or `OWNER/REPO`")]
    Pattern,
    #[error("invalid location after `=`: expected a Git URL or an absolute path")]
    Place,
    #[error(
        "credentials must have the form `https://USER:PASSWORD@HOST`; write `/` in a password as \
         `%2F`, and `@` in a path as `%40`"
    )]
    Credentials,
}

impl ActionSource {
    /// A source that fetches every action from github.com.
    pub fn github() -> Self {
        let place = format!("{GITHUB}/{OWNER}/{REPO}");
        Self(Rule::Mapping(Mapping { server: GITHUB.to_owned(), owner: None, repo: None, place }))
    }

    /// Returns the configured URL or directory, with any placeholders.
    pub(crate) fn location(&self) -> Option<&str> {
        let Rule::Mapping(Mapping { place, .. }) = &self.0 else { return None };
        Some(place)
    }

    /// Returns the source's directory if it is a local path that does not exist.
    pub fn missing_directory(&self) -> Option<&str> {
        let Rule::Mapping(Mapping { place, .. }) = &self.0 else { return None };
        let fixed = place
            .split_once('{')
            .map_or(&**place, |(before, _)| before.trim_end_matches(|it| it != '/'));
        (fixed.starts_with('/') && !Path::new(fixed).exists()).then_some(fixed)
    }

    /// Whether this source replaces the default source of `action`.
    pub fn overrides(&self, action: &RemoteAction) -> bool {
        match &self.0 {
            Rule::Default => false,
            Rule::None => true,
            Rule::Mapping(mapping) => mapping.matches(action),
        }
    }

    pub(super) fn is_none(&self) -> bool {
        self.0 == Rule::None
    }
}

impl Mapping {
    fn matches(&self, action: &RemoteAction) -> bool {
        let is = |want: &Option<String>, name: &str| {
            want.as_ref().is_none_or(|want| want.eq_ignore_ascii_case(name))
        };
        let server = if action.server.is_empty() { GITHUB } else { &action.server };
        self.server == server && is(&self.owner, &action.owner) && is(&self.repo, &action.repo)
    }

    fn location_for(&self, action: &RemoteAction) -> String {
        let RemoteAction { owner, repo, .. } = action;
        if self.place.contains(OWNER) || self.place.contains(REPO) {
            return self.place.replace(OWNER, owner).replace(REPO, repo);
        }
        format!("{}/{owner}/{repo}", self.place.trim_end_matches('/'))
    }
}

/// Returns the first source that matches the action, and the URL or directory of its repository.
pub(super) fn locate<'a>(
    sources: &'a [ActionSource],
    defaults: &DefaultSources,
    action: &RemoteAction,
) -> Option<(&'a ActionSource, String)> {
    sources.iter().take_while(|source| !source.is_none()).find_map(|source| {
        let location = match &source.0 {
            Rule::Default => defaults.location_of(action),
            Rule::None => None,
            Rule::Mapping(mapping) => mapping.matches(action).then(|| mapping.location_for(action)),
        };
        Some((source, location?))
    })
}

impl FromStr for ActionSource {
    type Err = ParseActionSourceError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(match text {
            "default" => Rule::Default,
            "none" => Rule::None,
            mapping => Rule::Mapping(mapping.parse()?),
        }))
    }
}

impl FromStr for Mapping {
    type Err = ParseActionSourceError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (pattern, place) = text.split_once('=').ok_or(ParseActionSourceError::NoPlace)?;
        let host = pattern.find("://").and_then(|at| Some(at + 3 + pattern[at + 3..].find('/')?));
        let (server, pattern) =
            host.map_or((GITHUB, pattern), |end| (&pattern[..end], &pattern[end + 1..]));
        let name = |name: &str| match name {
            "*" => Ok(None),
            _ if name.is_empty() || name.contains(['*', '/', '@']) => {
                Err(ParseActionSourceError::Pattern)
            }
            _ => Ok(Some(name.to_owned())),
        };
        let (owner, repo) = match pattern.split_once('/') {
            Some((owner, repo)) => (name(owner)?, name(repo)?),
            None if pattern == "*" => (None, None),
            None => return Err(ParseActionSourceError::Pattern),
        };
        // Reject values that Git would parse as an option or as a path relative to the agent's
        // working directory.
        if !place.starts_with('/') && !place.contains(':') {
            return Err(ParseActionSourceError::Place);
        }
        // Reject a location that may contain a password, unless it is a well-formed HTTP(S) URL.
        // Jobs see the location in messages, and passwords can be hidden only in such URLs.
        let (scheme, rest) = place.split_once("://").unwrap_or(("", place));
        let shows_password = match scheme {
            "https" | "http" => {
                let (server, path) = rest.split_once('/').unwrap_or((rest, ""));
                let port = server.rsplit(['@', ']']).next().and_then(|host| host.split_once(':'));
                path.contains('@') || port.is_some_and(|it| it.1.parse::<u16>().is_err())
            }
            _ => {
                !rest.starts_with('/') && rest.split_once('@').is_some_and(|it| it.0.contains(':'))
            }
        };
        if shows_password {
            return Err(ParseActionSourceError::Credentials);
        }
        Ok(Self { server: server.to_ascii_lowercase(), owner, repo, place: place.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location_of(sources: &[ActionSource], action: &str) -> Option<String> {
        let defaults = DefaultSources::of_project(&["https://forge.example/acme".to_owned()]);
        locate(sources, &defaults, &action.parse().unwrap()).map(|(_, location)| location)
    }

    #[test]
    fn default_sources_apply_only_where_they_are_listed() {
        for (sources, action, want) in [
            ("default", "acme/a@v1", Some("https://forge.example/acme/a")),
            ("me/*=/srv", "acme/a@v1", None),
            ("me/*=/srv default", "me/a@v1", Some("/srv/me/a")),
            ("me/*=/srv default", "you/a@v1", Some("https://github.com/you/a")),
            ("default https://b.example/*=/srv", "https://b.example/me/a@v1", Some("/srv/me/a")),
            ("me/*=/srv none default", "me/a@v1", Some("/srv/me/a")),
            ("me/*=/srv none default", "you/a@v1", None),
        ] {
            let parsed = Vec::from_iter(sources.split(' ').map(|it| it.parse().unwrap()));
            assert_eq!(location_of(&parsed, action).as_deref(), want, "{action} in {sources}");
        }
    }

    #[test]
    fn the_first_pattern_that_matches_decides() {
        let sources = [
            "actions/*=/srv/mirror",
            "me/tool=git@forge.example:{owner}-{repo}.git",
            "*=https://github.com/{owner}/{repo}",
            "https://Forge.example:3000/me/*=/srv/forge",
        ]
        .map(|source| source.parse::<ActionSource>().unwrap());
        let place = |action: &str| location_of(&sources, action);
        assert_eq!(place("Actions/setup-node@v4").unwrap(), "/srv/mirror/Actions/setup-node");
        assert_eq!(place("me/tool/sub@v1").unwrap(), "git@forge.example:me-tool.git");
        assert_eq!(place("me/other@v1").unwrap(), "https://github.com/me/other");
        assert_eq!(location_of(&sources[..1], "me/other@v1"), None);
        assert_eq!(place("https://github.com/actions/x@v1").unwrap(), "/srv/mirror/actions/x");
        assert_eq!(place("https://forge.example:3000/me/x@v1").unwrap(), "/srv/forge/me/x");
        assert_eq!(place("https://forge.example:3000/you/x@v1"), None);
        assert_eq!(place("https://other.example/actions/x@v1"), None);
        assert_eq!(ActionSource::github(), sources[2]);
    }

    #[test]
    fn missing_source_directory_is_detected() {
        for (place, want) in [
            ("/no/such", Some("/no/such")),
            ("/no/a-{repo}", Some("/no/")),
            ("/a-{repo}", None),
            ("https://me:b@[::1]:80/no", None),
        ] {
            assert_eq!(
                format!("*={place}").parse::<ActionSource>().unwrap().missing_directory(),
                want
            );
        }
    }

    #[test]
    fn invalid_sources_are_rejected_with_a_reason() {
        for (text, want) in [
            ("/srv/mirror", "missing `=`"),
            ("actions=/srv/mirror", "invalid pattern"),
            ("a*/b=/srv", "invalid pattern"),
            ("*=mirror", "invalid location"),
            ("*=https://me:a/b@forge.example", "`%2F`"),
            ("*=htps://me:b@forge.example", "credentials must have the form"),
            ("*=https://me:b/forge.example", "credentials must have the form"),
            ("*=me:b@forge.example", "credentials must have the form"),
            ("*=--upload-pack", "invalid location"),
        ] {
            let error = text.parse::<ActionSource>().unwrap_err().to_string();
            assert!(error.contains(want), "{text}: {error}");
        }
    }
}
