name: Go's cache
description: What Go has compiled, for all jobs that follow
runs:
  using: composite
  steps:
    - shell: bash
      run: printf 'CGO_ENABLED=0\nGOFLAGS=-trimpath -buildvcs=false\nGOCACHE=%s/go-cache\n' "$RUNNER_TEMP" >> "$GITHUB_ENV"
    - uses: actions/cache@v4
      with:
        path: ${{ runner.temp }}/go-cache
        key: go-${{ hashFiles('go/go.mod') }}
