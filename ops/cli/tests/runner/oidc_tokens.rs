//! Tests which steps can request OIDC identity tokens. `stead run` has no issuer, so an authorized
//! request is recognized by the error that tokens are not enabled.

use crate::containers::engine;
use crate::support::{CommandOutput, TestDir, tool};

const NO_ISSUER: &str =
    "identity tokens are not enabled on this farm: start the coordinators with `--issuer URL`";

const PIPELINE: &str = r#"on: push
permissions: {id-token: write}
jobs:
  may:
    runs-on: linux
    steps:
      - run: |
          curl -sS -H "Authorization: bearer $ACTIONS_ID_TOKEN_REQUEST_TOKEN" "$ACTIONS_ID_TOKEN_REQUEST_URL"
          echo; curl -sS -H "Authorization: bearer guessed" "$ACTIONS_ID_TOKEN_REQUEST_URL"
        env: {http_proxy: 'http://127.0.0.1:1'}
      - run: echo "cached has [$ACTIONS_ID_TOKEN_REQUEST_TOKEN]" | tee out
        x-steading: {cache: {inputs: [], outputs: [out]}}
  other:
    runs-on: linux
    permissions: {contents: read}
    steps:
      - run: echo "other has [$ACTIONS_ID_TOKEN_REQUEST_URL$ACTIONS_ID_TOKEN_REQUEST_TOKEN]"
"#;

#[test]
fn only_jobs_with_the_permission_can_request_tokens() {
    let place = TestDir::empty();
    place.write("ci.yml", PIPELINE);
    let said = place.run(&["run", "ci.yml", "--verbose"]).assert_exit(0).assert_contains(NO_ISSUER);
    said.assert_contains("does not belong to a job that is running on this agent")
        .assert_contains("cached has [***]")
        .assert_contains("not cached")
        .assert_contains("other has []");
}

#[test]
fn the_toolkit_gets_through_with_its_audience() {
    let Some(toolkit) = tool("STEADING_TOOLKIT", "toolkit") else { return };
    let place = TestDir::empty();
    let core = toolkit.join("@actions/core/lib/core.js");
    let script = format!("await (await import('{}')).getIDToken('a b')", core.display());
    place.write("it/main.mjs", script);
    place.write("it/action.yml", "name: it\nruns: {using: node24, main: main.mjs}");
    let steps = "[uses: actions/checkout@v6, uses: ./it]";
    let job = format!("{{runs-on: linux, permissions: write-all, steps: {steps}}}");
    place.write("ci.yml", format!("on: push\njobs: {{a: {job}}}"));
    place.run(&["run", "ci.yml", "--verbose"]).assert_exit(1).assert_contains(NO_ISSUER);
}

#[test]
fn a_script_in_a_container_gets_through() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let steps = r#"- run: |
          at=${ACTIONS_ID_TOKEN_REQUEST_URL#http://127.0.0.1:}
          printf 'GET /%s HTTP/1.0\r\nAuthorization: bearer %s\r\n\r\n' "${at#*/}" "$ACTIONS_ID_TOKEN_REQUEST_TOKEN" > asks
          busybox nc 127.0.0.1 "${at%%/*}" -e sh -c 'cat asks; cat > answer'; cat answer"#;
    let mut stead = engine.run(&place, steps);
    place.replace("ci.yml", "\njobs:", "\npermissions: {id-token: write}\njobs:");
    CommandOutput::of(stead.output().unwrap()).assert_exit(0).assert_contains(NO_ISSUER);
}
