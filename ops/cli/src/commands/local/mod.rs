//! Commands that run or check workflows on this machine.

pub(crate) mod doctor;
pub(crate) mod expr;
pub(crate) mod lint;
pub(crate) mod run;
