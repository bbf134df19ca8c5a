//! Tests that a job's directories are laid out as on GitHub's runners.

use std::os::unix::fs::PermissionsExt as _;

use crate::checkout::{git, repository};
use crate::support::{CommandOutput, TestDir};

/// Perl renames the file because `mv` would fall back to copying it.
const WORKFLOW: &str = r#"on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - run: echo "in $PWD, below $RUNNER_WORKSPACE."
      - run: |
          echo content > file
          from=$PWD
          for to in "$HOME" "$RUNNER_TEMP" "$PWD"; do
            perl -e 'rename $ARGV[0], $ARGV[1] or die "rename: $!"' "$from/file" "$to/file"
            ln "$to/file" "$from/link"
            from=$to
          done
          echo "$(stat -c %h file) links"
      - run: greet
      - run: |
          mkdir /tmp/installed
          printf '#!/bin/sh\necho the installed tool\n' > /tmp/installed/greet
          chmod +x /tmp/installed/greet
          echo /tmp/installed >> "$GITHUB_PATH"
      - run: greet
"#;

#[test]
fn workspace_is_named_after_the_repository_and_shares_a_file_system_with_home_and_temp() {
    let (place, tools) = (repository(), TestDir::empty());
    git(&place, &["remote", "add", "origin", "https://forge.invalid/ada/web-shop"]);
    place.write("ci.yml", WORKFLOW);
    // The tool is below the host's `/tmp`, although the job has its own `/tmp`.
    let tool = tools.write("bin/greet", "#!/bin/sh\necho the tool of the user\n");
    std::fs::set_permissions(&tool, std::fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}/bin:{}", tools.path().display(), std::env::var("PATH").unwrap());
    let mut run = place.stead(&["run", "ci.yml", "--verbose"]);
    CommandOutput::of(run.env("PATH", path).output().unwrap())
        .assert_exit(0)
        .assert_contains("/work/web-shop/web-shop, below /")
        .assert_contains("/work/web-shop.\n")
        .assert_contains("| 4 links")
        .assert_contains("| the tool of the user")
        .assert_contains("| the installed tool");
}
