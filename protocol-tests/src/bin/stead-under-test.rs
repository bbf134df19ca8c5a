//! The `stead` binary that this crate's tests run.

fn main() -> std::process::ExitCode {
    stead::main()
}
