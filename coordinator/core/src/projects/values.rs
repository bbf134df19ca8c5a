//! Secrets and variables of projects. The state has a secret as the coordinators sealed it.

use std::sync::Arc;

use steading_model::limits::{
    NAME_BYTES_MAX, SEAL_BYTES, SECRETS_BYTES_MAX, VALUE_BYTES_MAX, VARIABLES_BYTES_MAX,
};
use steading_model::{Principal, ProjectId, Right, Trust};

use crate::effect::Rejection;
use crate::limits::{VALUES_BYTES_MAX, VALUES_PER_PROJECT_MAX, at_most, one_more};
use crate::rows::Run;
use crate::state::{State, Turn};
use crate::tenancy::{NewValue, ProjectKey, Tenancy, Value, ValueKind};

impl State {
    /// By name.
    pub fn values(
        &self,
        project: ProjectId,
        kind: ValueKind,
    ) -> impl Iterator<Item = (&str, &Value)> {
        let from = self.values.range((project, kind, String::new())..);
        from.take_while(move |((of, its, _), _)| (*of, *its) == (project, kind))
            .map(|((.., name), value)| (name.as_str(), value.as_ref()))
    }

    /// The sealed secrets of its project that a run may have, with their names. One from before the
    /// farm had projects has none: anybody may have submitted it.
    pub fn secrets_of<'a>(
        &'a self,
        run: &'a Run,
    ) -> impl Iterator<Item = (ProjectId, &'a str, &'a [u8])> {
        let tenancy = run.definition.tenancy.iter().filter(|it| it.trust != Trust::Foreign);
        let tenancy = tenancy.filter(|_| !run.definition.is_hired());
        tenancy.flat_map(|&Tenancy { project, trust, .. }| {
            let all = self.values(project, ValueKind::Secret);
            all.filter(move |(_, it)| trust == Trust::Trusted || !it.definition.trusted_only)
                .map(move |(name, it)| (project, name, it.definition.bytes.as_slice()))
        })
    }

    /// `value`: none removes it.
    pub(crate) fn set_value(
        &mut self,
        turn: &Turn,
        project: &ProjectKey,
        (kind, name): (ValueKind, String),
        value: Option<NewValue>,
        by: Principal,
    ) -> Result<(), Rejection> {
        self.configure(project)?;
        self.check_right(&by, project.name.as_str(), Right::Manage, false)?;
        at_most("size of a name", name.len(), NAME_BYTES_MAX)?;
        let key = (project.id, kind, name.to_ascii_uppercase());
        self.values.set(&key, None);
        let Some(definition) = value else { return Ok(()) };
        let (one_max, all_max, what) = match kind {
            ValueKind::Secret => (VALUE_BYTES_MAX + SEAL_BYTES, SECRETS_BYTES_MAX, "secrets"),
            ValueKind::Variable => (VALUE_BYTES_MAX, VARIABLES_BYTES_MAX, "variables"),
        };
        at_most("size of a value", definition.bytes.len(), one_max)?;
        one_more(what, self.values(project.id, kind).count(), VALUES_PER_PROJECT_MAX)?;
        self.values.set(&key, Some(Arc::new(Value { definition, by, at: turn.now })));
        let size = |name: &str, value: &Value| name.len() + value.definition.bytes.len();
        let own = self.values(project.id, kind).map(|(name, value)| size(name, value)).sum();
        at_most("size of all of a project's values of this kind", own, all_max)?;
        let all = self.values.iter().map(|((.., name), value)| size(name, value)).sum();
        at_most("size of all secrets and variables of the farm", all, VALUES_BYTES_MAX)
    }

    pub(super) fn forget_values(&mut self, project: ProjectId) {
        for kind in [ValueKind::Secret, ValueKind::Variable] {
            let names = self.values(project, kind).map(|(name, _)| name.to_owned());
            for name in names.collect::<Vec<_>>() {
                self.values.set(&(project, kind, name), None);
            }
        }
    }
}
