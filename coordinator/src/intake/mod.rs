//! From what somebody asks for to a run that can be admitted.

pub(crate) mod trust;
