//! Checks of the repository itself: dependency rules, import cycles and documentation.

mod compatibility_page;
mod doc_links;
mod import_cycles;
mod workspace_rules;
