//! Tests that GitHub's `@actions/artifact` client and the built-in artifact actions can read each
//! other's artifacts.

use crate::support::forge::{Forge, check_order};

/// A script that uploads, lists, downloads and deletes artifacts with `@actions/artifact`, the
/// library behind GitHub's artifact actions.
const CLIENT: &str = r"
const {default: client} = await import(`${process.env.TOOLKIT}/@actions/artifact/lib/artifact.js`);
const {mkdirSync, readFileSync, readdirSync, writeFileSync} = await import('node:fs');
const names = async () => (await client.listArtifacts()).artifacts.map(it => it.name).sort().join(' ');
const fetched = async (name, path) => {
  await client.downloadArtifact((await client.getArtifact(name)).artifact.id, {path});
  return readdirSync(path, {recursive: true}).sort().join(' ');
};
mkdirSync('theirs/deep', {recursive: true});
writeFileSync('theirs/a', 'a'.repeat(100000));
writeFileSync('theirs/deep/ä b', 'b');
await client.uploadArtifact('theirs', ['theirs/a', 'theirs/deep/ä b'], 'theirs');
await client.uploadArtifact('ignored', ['theirs/a'], 'theirs', {skipArchive: true});
await client.uploadArtifact('gone', ['theirs/a'], 'theirs');
try { await client.uploadArtifact('theirs', ['theirs/a'], 'theirs'); }
catch (error) { console.log(`refused: ${error.message}`); }
console.log(`there: ${await names()}`);
await client.deleteArtifact('gone');
console.log(`left: ${await names()}`);
console.log(`ours has ${await fetched('ours', 'in-1')}, ${readFileSync('in-1/deep/x', 'utf8')}`);
console.log(`theirs has ${await fetched('theirs', 'in-2')}`);
console.log(`one file: ${await fetched('a', 'in-3')}`);
await client.uploadArtifact('gone', ['theirs/deep/ä b'], 'theirs');
console.log(`again: ${await fetched('gone', 'in-4')}`);
";

#[test]
fn artifacts_interoperate_with_githubs_client() {
    let Some(toolkit) = crate::support::tool("STEADING_TOOLKIT", "toolkit") else { return };
    let Some(forge) = Forge::new() else { return };
    let metadata = "name: x\nruns: {using: node24, main: main.mjs}\n";
    forge.publish("me/client", "v1", &[("action.yml", metadata), ("main.mjs", CLIENT)]);
    let said = forge.run(&format!(
        "      - run: mkdir -p ours/deep; echo x > ours/deep/x; echo y > ours/y
      - uses: actions/upload-artifact@v7
        with: {{name: ours, path: ours}}
      - uses: me/client@v1
        env: {{TOOLKIT: '{}'}}
      - uses: actions/download-artifact@v8
        with: {{path: all}}
      - run: cd all; find . -type f | LC_ALL=C sort | paste -sd' '; wc -c < theirs/a
",
        toolkit.display()
    ));
    check_order(
        &said.assert_exit(0),
        &[
            "refused: ",
            "there: a gone ours theirs",
            "left: a ours theirs",
            "ours has deep deep/x y, x",
            "theirs has a deep deep/ä b",
            "one file: a",
            "again: deep deep/ä b",
            "./a/a ./gone/deep/ä b ./ours/deep/x ./ours/y ./theirs/a ./theirs/deep/ä b",
            "100000",
        ],
    );
}

#[test]
fn artifacts_can_be_merged_or_uploaded_without_an_archive() {
    let place = crate::support::TestDir::empty();
    place.write(
        "ci.yml",
        "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - run: mkdir a b; echo 1 > a/x; echo 2 > b/y; echo 3 > b/.hidden
      - {uses: actions/upload-artifact@v7, with: {name: part-a, path: a}}
      - uses: actions/upload-artifact@v7
        with: {name: part-b, path: b, include-hidden-files: true}
      - uses: actions/upload-artifact/merge@v7
        with: {name: all, pattern: part-*}
      - uses: actions/upload-artifact/merge@v7
        with: {name: apart, pattern: part-*, separate-directories: true, delete-merged: true}
      - {uses: actions/upload-artifact@v7, with: {name: ignored, path: a/x, archive: false}}
      - {uses: actions/download-artifact@v8, with: {path: in}}
      - run: cd in; find . -type f | LC_ALL=C sort | paste -sd' '
      - {uses: actions/download-artifact@v8, with: {path: packed, skip-decompress: true}}
      - run: cd packed; find . -type f | LC_ALL=C sort | paste -sd' '; head -c 2 all/all.zip
      - {uses: actions/upload-artifact/merge@v7, with: {pattern: none-*}}
",
    );
    place
        .run(&["run", "ci.yml", "--verbose"])
        .assert_exit(1)
        .assert_contains("| ./all/x ./all/y ./apart/part-a/x ./apart/part-b/y ./x/x")
        .assert_contains("| ./all/all.zip ./apart/apart.zip ./x/x")
        .assert_contains("| PK")
        .assert_contains("No artifacts found matching pattern 'none-*'");
}
