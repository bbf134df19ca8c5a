//! Parses `permissions:` and `cache-mode:`.

use crate::parse::name_suggestions::list;
use crate::parse::node_reader::{Fields, Reader};
use crate::permissions::{CacheMode, Level, Permissions, SCOPES};

/// Parses the `permissions:` of a workflow or job.
pub(crate) fn permissions(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Option<Permissions> {
    let node = fields.get("permissions")?;
    if let Some(text) = node.text() {
        return match text.as_str() {
            "read-all" => Some(Permissions::all(Level::Read)),
            "write-all" => {
                reader.warning(
                    node.place,
                    "`write-all` gives every step write access to all scopes of the token",
                    "grant only the required permissions, as in `permissions: {contents: read}`",
                );
                Some(Permissions::all(Level::Write))
            }
            _ => {
                reader.type_error(node, "`permissions`", "`read-all`, `write-all` or a mapping");
                None
            }
        };
    }
    let known: Vec<&str> = SCOPES.iter().map(|(scope, _)| *scope).collect();
    let fields = reader.fields(node, "`permissions`", &known, &[])?;
    let mut permissions = Permissions::default();
    for (scope, levels) in SCOPES {
        let Some(node) = fields.get(scope) else { continue };
        let text = node.text().unwrap_or_default();
        match levels.iter().find(|level| level.as_str() == text) {
            Some(level) => permissions.set(scope, *level),
            None => {
                let message = format!("invalid value `{text}` for permission `{scope}`");
                let hint =
                    format!("valid values: {}", list(levels.iter().map(|level| level.as_str())));
                reader.error_with_hint(node.place, message, hint);
            }
        }
    }
    Some(permissions)
}

/// Parses the `cache-mode:` of a workflow or job.
pub(crate) fn cache_mode(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Option<CacheMode> {
    let node = fields.get("cache-mode")?;
    let text = reader.non_empty_literal(node, "`cache-mode`")?;
    let found = CacheMode::ALL.into_iter().find(|mode| mode.as_str() == text);
    if found.is_none() {
        let hint =
            format!("valid values: {}", list(CacheMode::ALL.iter().map(|mode| mode.as_str())));
        reader.error_with_hint(
            node.place,
            format!("invalid value `{text}` for `cache-mode`"),
            hint,
        );
    }
    found
}
