//! The `stead` binary. All of its code is in the library of this package.
//!
//! # Design
//!
//! - The binary uses the system allocator. mimalloc speeds up only very large runs, and it needs
//!   more memory and adds C code to the build. A single-threaded runtime is no faster either.
//! - The binary is position-independent, although relocations take a noticeable share of a trivial
//!   run's time. The binary serves network requests and contains C code, so it needs address space
//!   layout randomization.

fn main() -> std::process::ExitCode {
    stead::main()
}
