//! Tests of the state's queries and serialization.

mod queries;
mod serialization;
