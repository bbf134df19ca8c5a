#!/usr/bin/env bash
# With `--rerun-fails`, one would expect gotestsum to pass only once each test that failed has passed.
# It asks `go test` for the failed subtest by name, and is content if nothing fails then. A subtest
# that is named after the URL of a test server has another name by then, so none runs: a test that
# fails each time ends with 0, and the JUnit file has its parent as passed on the second try. Add
# `--rerun-fails-run-root-test`.
set -euo pipefail

version=1.13.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
GOBIN=$folder go install "gotest.tools/gotestsum@v$version" 2>log || { cat log; exit 1; }
printf 'module example\n\ngo 1.22\n' >go.mod
cat >pages_test.go <<'END_OF_TEST'
package example

import (
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestPages(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	for _, url := range []string{server.URL + "/a", server.URL + "/b"} {
		t.Run(url, func(t *testing.T) {
			if answer, err := http.Get(url); err != nil || answer.StatusCode != 200 {
				t.Fatal("no such page")
			}
		})
	}
}
END_OF_TEST
status() { ./gotestsum --junitfile junit.xml --packages . "$@" >log 2>&1 && echo 0 || echo $?; }
once=$(status)
whole=$(status --rerun-fails=1 --rerun-fails-run-root-test)
again=$(status --rerun-fails=1)
passed=$(grep '<testcase .*></testcase>' junit.xml | grep -o ' name="[^"]*"' | sort -u | xargs)

echo "gotestsum $version, $(go env GOVERSION)"
echo "expected: status 1, however the test is run again"
echo "seen:     once: $once; again as a whole: $whole; again by subtest: $again, and only this passed: $passed"
[ "$once $whole $again" = "1 1 0" ]
[ "$passed" = name=TestPages ]
