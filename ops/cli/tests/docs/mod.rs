//! Tests that the documentation and the example projects work as written.

mod getting_started;
mod image_examples;
mod web_service_example;
