//! Tests the farm's implementation of the Actions cache API with GitHub's `@actions/cache` client
//! and with sccache.

use crate::support::forge::{Forge, check_order};
use crate::support::tool;

/// A script that restores the best matching cache entry, and saves a new entry unless the key
/// matched exactly.
const CACHE: &str = r"
// As releases before 4.2 speak.
if (process.env.INPUT_OLD) delete process.env.ACTIONS_CACHE_SERVICE_V2;
const cache = await import(`${process.env.TOOLKIT}/@actions/cache/lib/cache.js`);
const {existsSync, mkdirSync, readFileSync, rmSync, writeFileSync} = await import('node:fs');
const key = process.env.INPUT_KEY;
const found = await cache.restoreCache(['deps', '~/.tool'], key, ['deps-']);
console.log(`found ${found}: ${existsSync('deps/made') ? readFileSync('deps/made', 'utf8') : 'none'}`);
rmSync('deps/large', {force: true});
if (found !== key) {
  mkdirSync('deps', {recursive: true});
  writeFileSync('deps/made', `for ${key}`);
  if (process.env.INPUT_LARGE) writeFileSync('deps/large', (await import('node:crypto')).randomBytes(150 << 20));
  console.log(`saved ${await cache.saveCache(['deps', '~/.tool'], key) > 0}`);
  console.log(`again ${await cache.saveCache(['deps', '~/.tool'], key) > 0}`);
}
";

/// A script that sends invalid, duplicate and aborted requests to the cache API.
const MISBEHAVING_CLIENT: &str = r"
const {ACTIONS_RESULTS_URL: origin, ACTIONS_RUNTIME_TOKEN: token, NO_PROXY} = process.env;
const call = async (method, message, signal) => {
  const headers = {authorization: `Bearer ${token}`, 'content-type': 'application/json'};
  const body = JSON.stringify({version: 'v', ...message});
  const url = `${origin}twirp/github.actions.results.api.v1.CacheService/${method}`;
  const answer = await fetch(url, {method: 'POST', signal, headers, body});
  return {status: answer.status, ...await answer.json()};
};
const create = async key => (await call('CreateCacheEntry', {key})).signed_upload_url;
const put = async (url, body) => (await fetch(url, {method: 'PUT', body})).status;
const finish = async (key, size_bytes, signal) => (await call('FinalizeCacheEntryUpload', {key, size_bytes}, signal)).status;

const [first, second] = [await create('both'), await create('both')];
await put(first, 'one');
console.log(`first ${await finish('both', 3)}, again ${await finish('both', 3)}`);
await put(second, 'other');
console.log(`second ${await finish('both', 5)}, never begun ${await finish('none', 5)}`);

await put(await create('slow'), 'x'.repeat(1 << 20));
const impatient = new AbortController();
const given = finish('slow', 1 << 20, impatient.signal).catch(() => {});
impatient.abort();
await given;
console.log(`patient ${await finish('slow', 1 << 20)}`);

const odd = await create('odd');
const block = id => `${odd}&comp=block&blockid=${id}`;
console.log(`block ${await put(block('a'), 'a')}, long ${await put(block('a'.repeat(200)), 'a')}`);
const list = '<BlockList><Latest>a</Latest><Latest>a</Latest></BlockList>';
console.log(`twice ${await put(`${odd}&comp=blocklist`, list)}`);

const save = async number => (await put(await create(`${number}`), 'x')) && await finish(`${number}`, 1);
const saved = await Promise.all([...Array(200).keys()].map(save));
console.log(`at once ${new Set(saved).size} ${saved[0]}`);

const {signed_download_url: found} = await call('GetCacheEntryDownloadURL', {key: 'both'});
const range = async range => {
  const answer = await fetch(found, {headers: {range}});
  return `${answer.status} ${answer.ok ? await answer.text() : ''}`;
};
console.log(`range ${await range('bytes=1-')}, behind ${await range('bytes=3-')}`);
console.log(`around ${NO_PROXY}`);
";

/// A script that starts sccache, compiles one file and prints the cache statistics.
const COMPILE: &str = r"
const {execFileSync} = await import('node:child_process');
const env = {...process.env, SCCACHE_GHA_ENABLED: 'on', SCCACHE_DIR: '/nowhere'};
const run = (...words) => execFileSync(process.env.SCCACHE, words, {env, encoding: 'utf8'});
(await import('node:fs')).writeFileSync('a.c', 'int a(void) { return 1; }');
run('cc', '-c', 'a.c', '-o', 'a.o');
const sum = ({counts}) => Object.values(counts).reduce((a, b) => a + b, 0);
let stats;
// It answers before it has saved.
do ({stats} = JSON.parse(run('--show-stats', '--stats-format=json')));
while (stats.cache_writes + stats.cache_write_errors < sum(stats.cache_misses));
console.log(`hits ${sum(stats.cache_hits)}, misses ${sum(stats.cache_misses)}, errors ${stats.cache_write_errors}`);
run('--stop-server');
";

#[test]
fn cache_saved_by_githubs_client_is_restored_by_a_later_run() {
    let Some(toolkit) = tool("STEADING_TOOLKIT", "toolkit") else { return };
    let Some(forge) = Forge::new() else { return };
    let metadata =
        "name: x\ninputs: {key: {}, large: {}, old: {}}\nruns: {using: node24, main: main.mjs}\n";
    forge.publish("me/cache", "v1", &[("action.yml", metadata), ("main.mjs", CACHE)]);
    // Set an unreachable HTTP proxy to check that cache requests bypass the proxy.
    let save = |with: &str| {
        forge.run(&format!(
            "      - uses: me/cache@v1\n        with: {{{with}}}\n        \
             env: {{TOOLKIT: '{}', HTTP_PROXY: 'http://127.0.0.1:9'}}\n      \
             - run: echo \"scripts see ${{ACTIONS_RUNTIME_TOKEN:-nothing}}\"\n",
            toolkit.display()
        ))
    };
    let first = save("key: deps-1");
    check_order(&first, &["found undefined: none", "saved true", "again false", "see nothing"]);
    check_order(&save("key: deps-1"), &["found deps-1: for deps-1"]);
    // The client uploads a large entry as parallel blocks.
    check_order(&save("key: deps-2, large: yes"), &["found deps-1: for deps-1", "saved true"]);
    check_order(&save("key: deps-"), &["found deps-2: for deps-2", "saved true"]);
    check_order(
        &save("key: deps-3, old: yes"),
        &["found deps-: for deps-", "saved true", "again false"],
    );
    check_order(&save("key: deps-3"), &["found deps-3: for deps-3"]);
    check_order(&save("key: deps-3, old: yes"), &["found deps-3: for deps-3"]);
}

#[test]
fn an_odd_client_gets_what_it_saved_and_nothing_more() {
    let Some(forge) = Forge::new() else { return };
    let metadata = "name: x\nruns: {using: node24, main: main.mjs}\n";
    forge.publish("me/odd", "v1", &[("action.yml", metadata), ("main.mjs", MISBEHAVING_CLIENT)]);
    let proxy = "{HTTPS_PROXY: 'http://127.0.0.1:9', NO_PROXY: corp.example}";
    let said = forge.run(&format!("      - uses: me/odd@v1\n        env: {proxy}\n"));
    check_order(
        &said,
        &[
            "first 200, again 200",
            "second 200, never begun 400",
            "patient 200",
            "block 201, long 400",
            "twice 400",
            "at once 1 200",
            "range 206 ne, behind 416",
            "around corp.example,127.0.0.1",
        ],
    );
}

#[test]
fn sccache_finds_what_an_earlier_run_compiled() {
    let Some(sccache) = tool("STEADING_SCCACHE", "sccache") else { return };
    let Some(forge) = Forge::new() else { return };
    let metadata = "name: x\nruns: {using: node24, main: main.mjs}\n";
    forge.publish("me/compile", "v1", &[("action.yml", metadata), ("main.mjs", COMPILE)]);
    let compile = || {
        let step = "      - uses: me/compile@v1\n        env: {SCCACHE: '";
        forge.run(&format!("{step}{}'}}\n", sccache.display()))
    };
    check_order(&compile(), &["hits 0, misses 1, errors 0"]);
    check_order(&compile(), &["hits 1, misses 0, errors 0"]);
}
