name: real-project
on: push

jobs:
  ripgrep:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - name: Collect this machine's Cargo registry settings
        run: ./registry-settings.sh registry

      - name: Fetch ripgrep and its dependencies
        run: |
          . registry/env
          if [ -f registry/config.toml ]; then
            mkdir -p "$HOME/.cargo"
            cp registry/config.toml "$HOME/.cargo/"
          fi
          export CARGO_HOME="$HOME/.cargo"
          cargo fetch --quiet
          cp -r "$CARGO_HOME"/registry/src/*/ripgrep-14.1.1 rg
          cd rg
          mkdir -p .cargo
          cargo vendor --quiet --locked vendor
          printf '%s\n' '[source.crates-io]' 'replace-with = "vendored"' \
              '[source.vendored]' 'directory = "vendor"' >> .cargo/config.toml
        x-steading:
          cache:
            inputs: [Cargo.toml, lib.rs, registry]
            outputs: [rg]
            network: {max-age: 7d}

      - name: Build
        run: |
          export CARGO_HOME="$HOME/.cargo"
          cd rg
          cargo build --release --locked --offline --target-dir /tmp/target
          mkdir -p ../out
          cp /tmp/target/release/rg ../out/rg
        x-steading:
          cache:
            inputs: [rg]
            outputs: [out/rg]
            ignore: [/tmp/target, ~/.cargo/.global-cache]

      - name: Smoke test
        id: smoke
        run: |
          out/rg --version | head -n 1
          out/rg --count needle haystack.txt
          test "$(out/rg --count needle haystack.txt)" = 2
          test "$(out/rg --only-matching 'gr\p{Alphabetic}+e' haystack.txt)" = größe
          if out/rg absent haystack.txt; then exit 1; fi
          echo "found=$(out/rg --count needle haystack.txt)" >> "$GITHUB_OUTPUT"
        x-steading:
          cache:
            inputs: [out/rg, haystack.txt]
            outputs: []

      - name: Report
        if: steps.smoke.outputs.found == '2'
        run: echo "ripgrep finds both needles"
      - uses: actions/upload-artifact@v4
        with:
          name: rg
          path: out/rg
