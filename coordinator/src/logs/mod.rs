//! Job logs: live files while an attempt runs, archiving after it ends, and reading by line number.

pub(crate) mod archive;
pub(crate) mod line_reader;
pub(crate) mod live;
