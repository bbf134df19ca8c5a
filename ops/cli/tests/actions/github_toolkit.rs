//! Tests an action written with GitHub's real Actions toolkit from npm.

use std::path::PathBuf;

use steading_capabilities::skip;

use crate::support::forge::Forge;

/// Environment variable with the path of a `node_modules` directory that contains `@actions/core`
/// and `@actions/tool-cache`.
const TOOLKIT: &str = "STEADING_TOOLKIT";

/// An action script that exercises the toolkit's inputs, workflow commands, step summary and tool
/// cache.
const MAIN: &str = r"
const core = await import(`${process.env.TOOLKIT}/@actions/core/lib/core.js`);
const tools = await import(`${process.env.TOOLKIT}/@actions/tool-cache/lib/tool-cache.js`);
core.info(`name=${core.getInput('full name', {required: true})} flag=${core.getBooleanInput('flag')}`);
core.info(`lines=${core.getMultilineInput('lines').join('+')} debug=${core.isDebug()}`);
core.setSecret('tok-4f2a77c1');
core.info('the token is tok-4f2a77c1');
core.setOutput('answer', {value: 42});
core.exportVariable('MADE', 'two\nlines');
core.addPath(process.env.GITHUB_WORKSPACE);
core.saveState('began', 'before');
core.warning('odd', {file: 'a.c', startLine: 3});
await core.group('a group', async () => core.info('in it'));
await core.summary.addHeading('Made here').write();
const node = tools.find('node', process.versions.node.split('.')[0] + '.x');
core.info(`node is ${node === '' ? 'missing' : 'there'}`);
const {mkdirSync, writeFileSync} = await import('node:fs');
mkdirSync('made'); writeFileSync('made/file', 'x');
await tools.cacheDir('made', 'thing', '1.2.3');
core.info(`thing: ${tools.find('thing', '1.x').endsWith('thing/1.2.3/' + process.arch)}`);
";

const POST: &str = r"
const core = await import(`${process.env.TOOLKIT}/@actions/core/lib/core.js`);
core.info(`it began ${core.getState('began')}`);
core.setFailed('an end that fails the job');
";

#[test]
fn the_toolkit_finds_a_runner_as_it_knows_it() {
    let Some(toolkit) = std::env::var_os(TOOLKIT).map(PathBuf::from) else {
        skip("toolkit", format!("{TOOLKIT} is not set"));
        return;
    };
    let Some(forge) = Forge::new() else { return };
    let metadata = "name: x\ninputs: {full name: {required: true}, flag: {default: true}, lines: {}}\n\
                    runs: {using: node24, main: main.mjs, post: post.mjs}\n";
    // For an action named `setup-node`, the runner adds the machine's Node.js to the tool cache.
    let files = [("action.yml", metadata), ("main.mjs", MAIN), ("post.mjs", POST)];
    forge.publish("me/setup-node", "v1", &files);
    let said = forge.run(&format!(
        "      - id: a\n        uses: me/setup-node@v1\n        env: {{TOOLKIT: '{}'}}\n        \
         with: {{full name: Ada, lines: \"one\\ntwo\"}}\n      \
         - run: |\n          echo \"answer ${{{{ fromJSON(steps.a.outputs.answer).value }}}}\"\n          \
         echo \"made $(echo \"$MADE\" | wc -l) lines, path ${{PATH%%:*}}\"\n",
        toolkit.display()
    ));
    let said = said.assert_exit(1);
    let said = said
        .assert_contains("name=Ada flag=true")
        .assert_contains("lines=one+two debug=false")
        .assert_contains("the token is ***")
        .assert_contains("warning: a.c:3: odd")
        .assert_contains("node is there")
        .assert_contains("thing: true")
        .assert_contains("answer 42")
        .assert_contains("made 2 lines, path /")
        .assert_contains("it began before");
    assert!(!said.out.contains("tok-4f2a77c1"), "{said}");
    said.assert_contains("an end that fails the job");
}
