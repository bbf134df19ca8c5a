//! Tests the built-in `actions/cache`, including that it saves and restores the same files as
//! GitHub's `@actions/cache` client.

use crate::support::TestDir;
use crate::support::forge::{Forge, check_order};

/// Values of the `path` input to test. Each value is a newline-separated list of patterns.
const PATHS: [&str; 15] = [
    "deps",
    "./deps/",
    "deps/**",
    "deps/*",
    "deps/*\\n!deps/lib",
    "deps\\n!deps/lib",
    "**/*.o",
    "deps/lib/b.o\\nREADME",
    "# deps\\ndeps/lib",
    "~/.story",
    "~/.story\\ndeps",
    "deps/link\\ndeps/dead",
    "de?s/l[ij]b",
    "odd name",
    "nothing\\nREADME",
];

/// A script that creates the files to cache.
const FILES: &str = r#"
mkdir -p deps/lib/.hidden deps/empty "odd name" ~/.story
echo a > deps/a.c; echo b > deps/lib/b.o; echo c > deps/lib/.hidden/c.o; echo d > README
echo e > "odd name/ä b"; echo f > ~/.story/f; head -c 3000000 /dev/zero > deps/large
ln -s lib deps/link; ln -s nowhere deps/dead; ln deps/a.c deps/same.c
chmod 750 deps/a.c deps/empty; find . ~/.story -exec touch -hd @1000000000.5 {} +
"#;

/// A script that writes a listing of all files, with metadata and checksums, to `$1` and then
/// deletes the files. Timestamps that were not restored from an archive appear as `new`.
const LIST_AND_CLEAR: &str = r#"mkdir -p ~/.story
{ find . ~/.story -mindepth 1 -printf '%P %y %m %n %T@ %l\n'; find . ~/.story -type f -exec md5sum {} +; } |
  sed -E 's/ 1[5-9][0-9]{8}[.][0-9]+ / new /' | sort > "$1"
chmod -R u+w . 2>/dev/null; find . -mindepth 1 -delete; rm -rf ~/.story"#;

/// A script that saves and restores caches with `@actions/cache`, the library behind GitHub's cache
/// action.
const CLIENT: &str = r"
const cache = await import(`${process.env.TOOLKIT}/@actions/cache/lib/cache.js`);
const {execFileSync} = await import('node:child_process');
const {readFileSync} = await import('node:fs');
for (const [at, text] of JSON.parse(process.env.INPUT_PATHS).entries()) {
  const paths = text.split('\n').filter(line => line);
  if (process.env.INPUT_SAVE) { await cache.saveCache(paths, `theirs-${at}`); continue; }
  await cache.restoreCache(paths, `ours-${at}`);
  execFileSync('sh', ['-c', process.env.LOOK, 'sh', `${process.env.RUNNER_TEMP}/theirs`]);
  const [ours, theirs] = [`ours-${at}`, 'theirs'].map(name =>
    readFileSync(`${process.env.RUNNER_TEMP}/${name}`, 'utf8'));
  console.log(ours === theirs && ours ? `${at} is the same` : `${at} differs: ${ours}---\n${theirs}`);
}
";

#[test]
fn our_cache_and_githubs_client_keep_the_same_files() {
    let Some(toolkit) = crate::support::tool("STEADING_TOOLKIT", "toolkit") else { return };
    let Some(forge) = Forge::new() else { return };
    let metadata =
        "name: x\ninputs: {paths: {}, save: {}}\nruns: {using: node24, main: main.mjs}\n";
    forge.publish("me/client", "v1", &[("action.yml", metadata), ("main.mjs", CLIENT)]);
    let indented = |text: &str| text.trim().replace('\n', "\n          ");
    let paths = format!("'{}'", serde_json::json!(PATHS).to_string().replace("\\\\n", "\\n"));
    let client = |with: &str| {
        format!(
            "      - uses: me/client@v1\n        with: {{paths: {paths}{with}}}\n        env:\n          \
             TOOLKIT: '{}'\n          LOOK: |\n            {}\n",
            toolkit.display(),
            indented(LIST_AND_CLEAR).replace("\n          ", "\n            ")
        )
    };
    let mut steps = format!("      - run: |\n          {}\n", indented(FILES));
    steps.push_str(&client(", save: yes"));
    let with = |at: usize, key: &str| format!("with: {{path: \"{}\", key: {key}-{at}}}", PATHS[at]);
    for at in 0..PATHS.len() {
        steps.push_str(&format!(
            "      - uses: actions/cache/save@v5\n        {}\n",
            with(at, "ours")
        ));
    }
    steps.push_str(&format!(
        "      - run: |\n          set -- /dev/null\n          {}\n",
        indented(LIST_AND_CLEAR)
    ));
    for at in 0..PATHS.len() {
        steps.push_str(&format!(
            "      - uses: actions/cache/restore@v5\n        {}\n      - run: |\n          \
             set -- $RUNNER_TEMP/ours-{at}\n          {}\n",
            with(at, "theirs"),
            indented(LIST_AND_CLEAR)
        ));
    }
    steps.push_str(&client(""));
    let said = forge.run(&steps).assert_exit(0);
    let wanted: Vec<String> = (0..PATHS.len()).map(|at| format!("| {at} is the same")).collect();
    check_order(&said, &wanted.iter().map(String::as_str).collect::<Vec<_>>());
}

#[test]
fn cache_is_saved_after_a_miss() {
    let Some(forge) = Forge::new() else { return };
    let run = |key: &str, more: &str| {
        forge.run(&format!(
            "      - id: cache\n        uses: actions/cache@v5\n        with: {{path: deps, key: {key}, restore-keys: deps-{more}}}\n      \
             - run: echo \"hit ${{{{ steps.cache.outputs.cache-hit }}}}, $(cat deps/made || echo none)\"\n      \
             - run: mkdir -p deps; echo for {key} > deps/made\n"
        ))
    };
    let first = run("deps-1", "").assert_exit(0);
    check_order(&first, &["hit , none", "Cache saved with key: deps-1"]);
    let other = run("deps-2", "").assert_exit(0);
    check_order(&other, &["hit false, for deps-1", "Cache saved with key: deps-2"]);
    let again = run("deps-2", "").assert_exit(0);
    check_order(&again, &["hit true, for deps-2", "not saving cache"]);
    let only_looked = run("Deps-2", ", lookup-only: true").assert_exit(0);
    check_order(&only_looked, &["can be restored from key: deps-2", "hit true, none"]);
    let missing = "      - uses: actions/cache/restore@v5\n        with: {path: deps, key: none, fail-on-cache-miss: true}\n";
    forge.run(missing).assert_exit(1).assert_contains("fail-on-cache-miss is set. Input key: none");
}

#[test]
fn read_only_cache_mode_saves_nothing() {
    let Some(forge) = Forge::new() else { return };
    let run = |mode: &str, key: &str| {
        forge.run_pipeline(&format!(
            "on: push\ncache-mode: {mode}\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n      \
             - {{uses: actions/cache@v5, with: {{path: deps, key: {key}, restore-keys: deps-}}}}\n      \
             - run: mkdir -p deps; echo made > deps/made\n"
        ))
    };
    run("write", "deps-1").assert_exit(0).assert_contains("Cache saved with key: deps-1");
    let said =
        run("read", "deps-2").assert_exit(0).assert_contains("Cache restored from key: deps-1");
    said.assert_contains("cache write denied: the workflow's `cache-mode` is `read`");
    run("none", "deps-1")
        .assert_exit(0)
        .assert_contains("Cache not found for input keys: deps-1, deps-");
}

#[test]
fn restored_virtualenv_is_relocated_to_the_current_job() {
    let place = TestDir::empty();
    // Jobs normally run at a fixed virtual path, but with `--host-env` they run at their real path
    // on the host. This gives the saving and restoring jobs different paths.
    let run = |key: &str, options: &[&str]| {
        let steps = format!(
            r#"      - {{uses: actions/cache@v5, with: {{path: ".venv\n~/venv", key: {key}}}}}
      - run: |
          for venv in $PWD/.venv ~/venv; do
            editable=$venv/lib/python3/site-packages/it.pth
            if [ ! -d $venv ]; then
              mkdir -p $venv/bin ${{editable%/*}} && touch $venv/pyvenv.cfg
              ln -s $RUNNER_TOOL_CACHE/python $venv/bin/python
              echo "echo $venv /srv/runner/work /runner/workers" >$venv/bin/it && chmod +x $venv/bin/it
              echo $PWD/src >$editable
            fi
            test "$($venv/bin/it) $(cat $editable)" = "$venv /srv/runner/work /runner/workers $PWD/src"
            test $(readlink $venv/bin/python) = $RUNNER_TOOL_CACHE/python
          done
"#
        );
        place.run_with_new_home(&steps, options)
    };
    let (real, fixed): (&[&str], &[&str]) = (&["--host-env"], &[]);
    for (key, saves, restores) in [("a", real, fixed), ("b", fixed, real)] {
        run(key, saves).assert_exit(0).assert_contains("Cache saved");
        run(key, restores).assert_exit(0).assert_contains("Cache restored");
    }
}
