//! Reads the environment variables that configure the CLI.

/// Returns the value of an environment variable, or `None` if the variable is unset or empty.
pub(crate) fn non_empty_env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
