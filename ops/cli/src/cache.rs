//! `stead cache`.

mod quarantine;

pub(crate) use quarantine::*;
