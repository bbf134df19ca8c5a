//! Tests that the cache key covers every tool and system file that a step can read.

use steading_capabilities::skip;
use steading_protocol_tests::isolated_machine::{CacheScenario, Machine, Then, cached, pipeline};

use super::{as_a_user, check};
use crate::STEAD;

#[test]
fn system_file_is_rewritten() {
    check(
        "mkdir /usr/lib/story; echo one > /usr/lib/story/data",
        "cat /usr/lib/story/data > out.txt",
        "echo two > /usr/lib/story/data",
        Then::MayMiss,
    );
}

#[test]
fn system_file_is_replaced_by_a_rename() {
    check(
        "mkdir /usr/share/story; echo one > /usr/share/story/data",
        "cat /usr/share/story/data > out.txt",
        "echo two > new; touch -r /usr/share/story/data new; mv new /usr/share/story/data",
        Then::MayMiss,
    );
}

#[test]
fn symlink_is_retargeted_to_an_identical_launcher_of_another_version() {
    check(
        r#"mkdir /usr/lib/story-1 /usr/lib/story-2
           echo one > /usr/lib/story-1/data; echo two > /usr/lib/story-2/data
           printf '#!/bin/sh\ncat "$(dirname "$(readlink -f "$0")")/data"\n' > /usr/lib/story-1/launch
           chmod +x /usr/lib/story-1/launch; cp -a /usr/lib/story-1/launch /usr/lib/story-2/
           ln -s ../lib/story-1/launch /usr/bin/story"#,
        "story > out.txt",
        "ln -sfn ../lib/story-2/launch /usr/bin/story",
        Then::MayMiss,
    );
}

#[test]
fn file_below_a_path_directory_changes() {
    check(
        r#"mkdir -p /srv/sdk/lib; echo one > /srv/sdk/lib/data
           printf '#!/bin/sh\ncat "$(dirname "$0")/lib/data"\n' > /srv/sdk/sdk; chmod +x /srv/sdk/sdk
           echo 'PATH=/srv/sdk:$PATH' > start"#,
        "sdk > out.txt",
        "echo two > /srv/sdk/lib/data",
        Then::MayMiss,
    );
}

#[test]
fn file_in_an_unlistable_directory_changes() {
    for top in ["/opt", "/usr/local"] {
        check(
            &format!("mkdir -m 711 {top}/story; echo one > {top}/story/data"),
            &format!("cat {top}/story/data > out.txt"),
            &format!("echo two > {top}/story/data"),
            Then::MayMiss,
        );
    }
}

#[test]
fn execute_only_program_changes() {
    check(
        "install -m 711 /usr/bin/true /usr/local/bin/story",
        "if story; then echo one; else echo two; fi > out.txt",
        "install -m 711 /usr/bin/false /usr/local/bin/story",
        Then::MayMiss,
    );
}

#[test]
fn tools_file_is_written_through_a_hard_link() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh(
        "mkdir own own/pool own/sdk; echo one > own/pool/data; ln own/pool/data own/sdk/data
         mkdir /opt/story /srv/pool
         mount --bind own/sdk /opt/story; mount --bind own/pool /srv/pool",
    );
    // Change the tool while the agent is running, just after it has hashed the file.
    let step = cached("cat /opt/story/data > out.txt");
    let ran = machine.run(
        "cached",
        &pipeline(&format!("{step}\n- run: rm out.txt; echo two > /srv/pool/data\n{step}")),
    );
    assert_eq!(ran.step_output, "one\ntwo\n", "{}", ran.log);
}

#[test]
fn parent_of_a_path_directory_is_replaced_between_two_steps() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh(r#"for it in one two; do
  mkdir -p /srv/$it/bin; printf '#!/bin/sh\necho %s\n' $it > /srv/$it/bin/story
done; chmod +x /srv/*/bin/story; mv /srv/one /srv/sdk; echo 'WITH=--host-env PATH=/srv/sdk/bin:$PATH' > start"#);
    let step = cached("story > out.txt");
    let change = "rm out.txt; mv /srv/sdk /srv/one; mv /srv/two /srv/sdk";
    let ran = machine.run("cached", &pipeline(&format!("{step}\n- run: {change}\n{step}")));
    assert_eq!(ran.step_output, "one\ntwo\n", "{}", ran.log);
}

#[test]
fn file_in_a_bytecode_directory_changes() {
    check(
        "mkdir -p /opt/story/__pycache__; echo one > /opt/story/__pycache__/data",
        "cat /opt/story/__pycache__/data > out.txt",
        "echo two > /opt/story/__pycache__/data",
        Then::MayMiss,
    );
}

#[test]
fn extended_attribute_changes() {
    let Some(machine) = Machine::new(STEAD, &["python"]) else { return };
    let set = |value: &str| {
        let set = "import os; os.setxattr('/opt/data', 'user.channel', b'VALUE')";
        format!("python3 -c \"{}\"", set.replace("VALUE", value))
    };
    if !machine.sh(&format!("echo x > /opt/data; {} 2>&1 || echo no", set("one"))).is_empty() {
        skip("xattr", "the file system has no extended attributes");
        return;
    }
    machine.run_scenario(&CacheScenario {
        before: "true",
        steps: &cached(
            "python3 -c \"import os; print(os.getxattr('/opt/data', 'user.channel'))\" > out.txt",
        ),
        between: &set("two"),
        then: Then::MayMiss,
    });
}

/// A script that writes to a file twice through a memory mapping. On tmpfs, the second write does
/// not update the modification time. The test waits until the first write is old enough for the
/// agent to trust its timestamp.
const MAPPING: &str = "import mmap, os, time
file = open('/opt/story/data', 'r+b')
data = mmap.mmap(file.fileno(), 0)
data[:3] = b'one'
open('mapped', 'w')
while os.path.exists('mapped') and not os.path.exists('go'): time.sleep(0.02)
data[:3] = b'two'
open('written', 'w')";

#[test]
fn a_file_that_is_written_through_a_memory_mapping() {
    let Some(machine) = Machine::new(STEAD, &["python"]) else { return };
    machine.run_scenario(&CacheScenario {
        before: &format!(
            "mkdir /opt/story; mount -t tmpfs tmpfs /opt/story; echo 000 > /opt/story/data
             python3 -c \"{MAPPING}\" > /dev/null 2>&1 &
             age() {{ echo $(($(date +%s) - $(stat -c %Y /opt/story/data))); }}
             until [ -e mapped ] && [ $(age) -gt 3 ]; do sleep 0.1; done"
        ),
        steps: &cached("cat /opt/story/data > out.txt"),
        between: "touch go; until [ -e written ]; do sleep 0.02; done",
        then: Then::MayMiss,
    });
}

/// Returns a script that writes `one.img` and `two.img`, two SquashFS images with different contents
/// in `data` and identical timestamps. The images are built here, because the isolated machine has
/// only a few programs.
fn images_script() -> Option<String> {
    const BUILD: &str = r#"for it in one two; do
      mkdir $it; echo $it > $it/data; touch -d @1000000000 $it $it/data
      "$0" $it $it.img -no-progress -quiet -mkfs-time 1000000000 -all-time 1000000000 >&2
      printf 'echo %s | base64 -d > %s.img; ' "$(base64 -w0 $it.img)" $it
    done; echo true"#;
    let mksquashfs = steading_capabilities::tool("STEADING_MKSQUASHFS", "squashfs")?;
    let dir = tempfile::tempdir().expect("create a directory");
    let mut build = std::process::Command::new("sh");
    let built =
        build.args(["-ec", BUILD]).arg(mksquashfs).current_dir(&dir).output().expect("run sh");
    assert!(built.status.success(), "{built:?}");
    Some(String::from_utf8(built.stdout).expect("the script is ASCII").trim_end().to_owned())
}

#[test]
fn tool_image_is_replaced() {
    let Some(images) = images_script() else { return };
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        before: &format!("{images}; mkdir /opt/story; mount one.img /opt/story"),
        steps: &cached("cat /opt/story/data > out.txt"),
        between: "umount /opt/story; mount two.img /opt/story",
        then: Then::MayMiss,
    });
}

#[test]
fn source_image_is_replaced() {
    let Some(images) = images_script() else { return };
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh(&images);
    for it in ["one", "two"] {
        machine.sh(&format!("mount {it}.img src"));
        let ran = machine.run("cached", &pipeline("- run: sed 's/^/= /' data"));
        machine.sh("umount src");
        assert_eq!(ran.step_output, format!("{it}\n"), "{}", ran.log);
    }
}

/// The agent is not root in this test, so the step inherits the agent's supplementary groups.
#[test]
fn tool_of_a_supplementary_group_changes() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let Some(user) = as_a_user(&machine) else { return };
    machine.run_scenario(&CacheScenario {
        before: &format!(
            "{user}; install -d -g 4712 -m 750 /opt/story
             echo 'echo one' | install -g 4712 -m 750 /dev/stdin /opt/story/tool"
        ),
        steps: &cached("/opt/story/tool > out.txt"),
        between: "echo 'echo two' | install -g 4712 -m 750 /dev/stdin /opt/story/tool",
        then: Then::MayMiss,
    });
}

#[test]
fn the_mode_of_a_file_that_the_step_copies() {
    check(
        "mkdir /opt/story; echo one > /opt/story/data",
        "cp -p /opt/story/data copy; stat -c %a copy > out.txt",
        "chmod 664 /opt/story/data",
        Then::MayMiss,
    );
}

#[test]
fn file_is_mounted_over_a_tool() {
    for at in ["/usr/share/story", "/opt/story"] {
        check(
            &format!("mkdir {at} /srv/new; echo one > {at}/data; echo two > /srv/new/data"),
            &format!("cat {at}/data > out.txt"),
            &format!("mount --bind /srv/new/data {at}/data"),
            Then::MayMiss,
        );
    }
}

/// `setarch` gives the agent a fake kernel version that is too old for the step cache.
#[test]
fn step_runs_uncached_on_an_old_kernel() {
    check(
        "true",
        "uname -r > out.txt",
        "echo 'AS=\"setarch --uname-2.6\"' > start",
        Then::NeverCached,
    );
}
