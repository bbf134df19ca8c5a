//! Text formatting shared by the CLI, the web UI and the coordinator.

/// Formats a number with a noun that has a regular plural: `1 job`, `2 jobs`.
pub fn counted(number: u64, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}
