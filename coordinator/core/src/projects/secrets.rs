//! Secrets and variables of projects.
//!
//! The coordinators encrypt a secret before it enters the state. Variables are not encrypted,
//! because they become part of each submission as plain text and appear in logs.

use steading_model::limits::{
    NAME_BYTES_MAX, SEAL_BYTES, SECRETS_BYTES_MAX, VALUE_BYTES_MAX, VARIABLES_BYTES_MAX,
};
use steading_model::{JobId, Principal, ProjectId, Right, Trust};

use crate::deploy::rows::RequestStage;
use crate::machine::effect::Rejection;
use crate::machine::limits::{
    VALUES_BYTES_MAX, VALUES_PER_PROJECT_MAX, at_most, check_permanent_capacity,
};
use crate::machine::rows::Run;
use crate::machine::state::{ApplyContext, State};
use crate::projects::rows::{NewValue, ProjectKey, Tenancy, Value, ValueKind};

impl State {
    /// The project-level secrets or variables, sorted by name.
    pub fn values(
        &self,
        project: ProjectId,
        kind: ValueKind,
    ) -> impl Iterator<Item = (&str, &Value)> {
        self.values_of(project, "", kind)
    }

    /// The secrets or variables of an environment, sorted by name. An empty `environment` selects
    /// the project-level values. The table stores an environment's values as `ENVIRONMENT/NAME`.
    pub fn values_of<'a>(
        &'a self,
        project: ProjectId,
        environment: &str,
        kind: ValueKind,
    ) -> impl Iterator<Item = (&'a str, &'a Value)> + use<'a> {
        let wanted = environment.to_ascii_uppercase();
        self.all_values(project, kind).filter_map(move |(name, value)| {
            let (of, name) = name.rsplit_once('/').unwrap_or(("", name));
            (of == wanted).then_some((name, value))
        })
    }

    /// Returns the secrets or variables of the project and of all its environments. Each has its
    /// full name, as stored in the table.
    pub fn all_values(
        &self,
        project: ProjectId,
        kind: ValueKind,
    ) -> impl Iterator<Item = (&str, &Value)> {
        let from = self.values.range((project, kind, String::new())..);
        from.take_while(move |((of, its, _), _)| (*of, *its) == (project, kind))
            .map(|((.., name), value)| (name.as_str(), value.as_ref()))
    }

    /// The encrypted secrets of the job's environment, once its deployment has started. Each item
    /// holds the project, the secret's name, the full name that it was encrypted under, and the
    /// ciphertext.
    pub fn secrets_of_deploy(&self, job: JobId) -> Vec<(ProjectId, &str, String, &[u8])> {
        let Some((project, request)) =
            self.request_of(job).filter(|it| it.1.stage == RequestStage::Started)
        else {
            return Vec::new();
        };
        let is_trusted = self.run_of(job).is_some_and(|it| it.definition.trust() == Trust::Trusted);
        let all = self
            .values_of(project, &request.environment, ValueKind::Secret)
            .filter(|it| is_trusted || !it.1.definition.trusted_only);
        all.map(|(name, it)| {
            (
                project,
                name,
                format!("{}/{name}", request.environment.to_ascii_uppercase()),
                it.definition.bytes.as_slice(),
            )
        })
        .collect()
    }

    /// The names and ciphertexts of the project secrets that the run may receive. A run that
    /// predates projects receives none, because any client could have submitted it.
    pub fn secrets_of<'a>(
        &'a self,
        run: &'a Run,
    ) -> impl Iterator<Item = (ProjectId, &'a str, &'a [u8])> {
        let tenancy = run.definition.tenancy.iter().filter(|it| it.trust != Trust::Foreign);
        let tenancy = tenancy.filter(|_| !run.definition.is_ephemeral_runner());
        tenancy.flat_map(|&Tenancy { project, trust, .. }| {
            let all = self.values(project, ValueKind::Secret);
            all.filter(move |(_, it)| trust == Trust::Trusted || !it.definition.trusted_only)
                .map(move |(name, it)| (project, name, it.definition.bytes.as_slice()))
        })
    }

    /// Sets a secret or variable, or removes it if `value` is `None`.
    pub(crate) fn set_value(
        &mut self,
        ctx: &ApplyContext,
        project: &ProjectKey,
        (kind, name): (ValueKind, String),
        value: Option<NewValue>,
        by: Principal,
    ) -> Result<(), Rejection> {
        self.mark_configured(project)?;
        self.check_right(&by, project.name.as_str(), Right::Manage, false)?;
        at_most("length of the name", name.len(), NAME_BYTES_MAX)?;
        let key = (project.id, kind, name.to_ascii_uppercase());
        self.values.set(&key, None);
        let Some(definition) = value else { return Ok(()) };
        let environment = name.rsplit_once('/').map_or("", |it| it.0).to_ascii_lowercase();
        if !environment.is_empty() && self.environment(project.id, &environment).is_none() {
            return Err(Rejection::Refused(format!(
                "environment `{environment}` not found; see `stead environment list`"
            )));
        }
        let (one_max, all_max, what) = match kind {
            ValueKind::Secret => (VALUE_BYTES_MAX + SEAL_BYTES, SECRETS_BYTES_MAX, "secrets"),
            ValueKind::Variable => (VALUE_BYTES_MAX, VARIABLES_BYTES_MAX, "variables"),
        };
        at_most("size in bytes of the value", definition.bytes.len(), one_max)?;
        check_permanent_capacity(
            what,
            self.values_of(project.id, &environment, kind).count(),
            VALUES_PER_PROJECT_MAX,
        )?;
        self.values.put(&key, Value { definition, by, at: ctx.now });
        let size = |name: &str, value: &Value| name.len() + value.definition.bytes.len();
        let own = self.all_values(project.id, kind).map(|(name, value)| size(name, value)).sum();
        at_most("total size in bytes of the project's values of this kind", own, all_max)?;
        let all = self.values.iter().map(|((.., name), value)| size(name, value)).sum();
        at_most(
            "total size in bytes of all secrets and variables in the farm",
            all,
            VALUES_BYTES_MAX,
        )
    }

    pub(crate) fn remove_values_of(&mut self, project: ProjectId, environment: &str) {
        let prefix = if environment.is_empty() {
            String::new()
        } else {
            format!("{}/", environment.to_ascii_uppercase())
        };
        for kind in [ValueKind::Secret, ValueKind::Variable] {
            let names = self
                .values_of(project, environment, kind)
                .map(|(name, _)| format!("{prefix}{name}"));
            self.values.remove_all(names.map(|name| (project, kind, name)).collect());
        }
    }
}
