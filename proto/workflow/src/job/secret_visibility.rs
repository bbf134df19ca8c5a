//! Determines which of a run's secrets a job receives, including through reusable workflow calls.

use std::collections::BTreeMap;

use crate::expression::{Contexts, NullHost, Value, interpolate};
use crate::job::JobSpec;
use crate::job::credentials::is_implicit;

impl JobSpec {
    /// Whether [`JobSpec::visible_secrets`] may need the run's secret called `name`.
    pub fn may_read(&self, name: &str) -> bool {
        let is_named =
            self.reads_secrets.as_ref().is_none_or(|it| it.contains(&name.to_lowercase()));
        is_named || is_implicit(name) || !self.secrets.is_empty()
    }

    /// Returns the run's secrets that the job both may access and refers to, under the names that
    /// its callers gave them.
    ///
    /// # Errors
    ///
    /// Fails if a caller's `secrets` expression cannot be evaluated. The message has the position
    /// but no secret value.
    pub fn visible_secrets(
        &self,
        run: &BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, String> {
        let mut visible = run.clone();
        visible.retain(|name, _| !self.is_denied(name));
        for scope in &self.secrets {
            let mut contexts = Contexts::from_json(&self.contexts);
            for (name, value) in scope.contexts.as_object().into_iter().flatten() {
                contexts.set(name, Value::from_json(value));
            }
            contexts.set("secrets", Value::strings(&visible));
            let mut inner = visible.clone();
            inner.retain(|name, _| is_implicit(name));
            for (name, text) in &scope.secrets {
                // Discard the expression's error message, which may contain a secret.
                let value = interpolate(&text.value, &contexts, &NullHost).map_err(|_| {
                    let (file, line, column) = (&scope.file, text.line, text.column);
                    format!("{file}:{line}:{column}: cannot evaluate secret `{name}`")
                })?;
                let value = value.to_text();
                // An empty secret counts as unset, as on GitHub.
                if !value.is_empty() {
                    inner.insert(name.clone(), value);
                }
            }
            visible = inner;
        }
        if let Some(named) = &self.reads_secrets {
            visible.retain(|name, _| is_implicit(name) || named.contains(&name.to_lowercase()));
        }
        Ok(visible)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::job::{SecretScope, Text};

    #[test]
    fn a_called_job_sees_only_the_secrets_that_its_callers_pass() {
        let scope = |secrets: &[(&str, &str)]| SecretScope {
            file: "ci.yml".into(),
            contexts: json!({"matrix": {"os": "x"}}),
            secrets: secrets
                .iter()
                .map(|(name, value)| {
                    let text = Text { value: (*value).into(), line: 3, column: 5 };
                    ((*name).to_owned(), text)
                })
                .collect(),
        };
        let given = [("A", "1"), ("B", "2"), ("github_token", "t")];
        let run: BTreeMap<String, String> =
            given.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        let check = |scopes: Vec<SecretScope>, want: &[(&str, &str)]| {
            let spec = JobSpec { contexts: json!({}), secrets: scopes, ..JobSpec::default() };
            let seen = spec.visible_secrets(&run).unwrap();
            let seen: Vec<_> = seen.iter().map(|(n, v)| (n.as_str(), v.as_str())).collect();
            assert_eq!(seen, want);
        };
        check(vec![], &given);
        check(vec![scope(&[])], &[("github_token", "t")]);
        let first =
            scope(&[("X", "${{ secrets.a }}-${{ matrix.os }}"), ("E", "${{ secrets.no }}")]);
        check(vec![first.clone()], &[("X", "1-x"), ("github_token", "t")]);
        let second = scope(&[("Y", "${{ secrets.x }}"), ("Z", "${{ secrets.b }}")]);
        check(vec![first, second], &[("Y", "1-x"), ("github_token", "t")]);

        let secrets = vec![scope(&[("a", "${{ fromJSON('{') }}")])];
        let bad = JobSpec { secrets, ..JobSpec::default() };
        let told = bad.visible_secrets(&run).unwrap_err();
        assert_eq!(told, "ci.yml:3:5: cannot evaluate secret `a`");
    }
}
