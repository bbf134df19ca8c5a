//! Checks build settings of the `stead` binary that affect startup time and hardening.

use steading_capabilities::skip;

/// By default, aws-lc measures CPU jitter before each process's first random number.
/// `.cargo/config.toml` disables that code, but only if Cargo reads the file, so this test inspects
/// the binary's symbols.
#[test]
fn no_start_measures_the_jitter_of_the_cpu() {
    let program = std::fs::read(env!("CARGO_BIN_EXE_stead")).unwrap();
    let has = |name: &[u8]| memmem(&program, name);
    if !has(b"RAND_bytes") {
        skip("symbols", "the binary has no symbols");
        return;
    }
    assert!(
        !has(b"jent_entropy_init"),
        "built without AWS_LC_SYS_NO_JITTER_ENTROPY=1: run cargo from a folder of this checkout, \
         or set the variable"
    );
}

/// Full RELRO comes from the linker flags in `.cargo/config.toml`, not from rustc.
#[test]
fn binary_is_linked_with_full_relro() {
    const DF_BIND_NOW: u64 = 8;
    const PT_GNU_RELRO: u32 = 0x6474_e552;
    let mut program = std::fs::File::open(env!("CARGO_BIN_EXE_stead")).unwrap();
    let elf = elb::Elf::read(&mut program, 4096).unwrap();
    let dynamic = elf.read_dynamic_table(&mut program).unwrap().unwrap();
    assert!(dynamic.get(elb::DynamicTag::Flags).is_some_and(|flags| flags & DF_BIND_NOW != 0));
    assert!(elf.segments.iter().any(|it| it.kind == elb::SegmentKind::from(PT_GNU_RELRO)));
}

fn memmem(bytes: &[u8], wanted: &[u8]) -> bool {
    let mut rest = bytes;
    while let Some(at) = rest.iter().position(|byte| *byte == wanted[0]) {
        if rest[at..].starts_with(wanted) {
            return true;
        }
        rest = &rest[at + 1..];
    }
    false
}
