name: c-program
on: push
x-steading: {cache: true}

jobs:
  compile:
    runs-on: ubuntu-latest
    env:
      CFLAGS: -std=c23 -O2 -Wall -Wextra -Werror
    steps:
      - uses: actions/checkout@v4
      - name: Compile text.c
        run: mkdir -p build && cc $CFLAGS -c src/text.c -o build/text.o
      - name: Compile ini.c
        run: mkdir -p build && cc $CFLAGS -c src/ini.c -o build/ini.o
      - name: Compile commands.c
        run: mkdir -p build && cc $CFLAGS -c src/commands.c -o build/commands.o
      - name: Compile main.c
        run: mkdir -p build && cc $CFLAGS -c src/main.c -o build/main.o
      - name: Compile the tests
        run: mkdir -p build && cc $CFLAGS -c tests/unit.c -o build/unit.o
      - uses: actions/upload-artifact@v4
        with:
          name: objects
          path: build/*.o

  program:
    needs: compile
    runs-on: ubuntu-latest
    outputs:
      cases: ${{ steps.test.outputs.cases }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: objects
          path: build
      - name: Link
        run: cc build/text.o build/ini.o build/commands.o build/main.o -o build/ini
      - name: Link the tests
        run: cc build/text.o build/ini.o build/unit.o -o build/unit
      - name: Test
        id: test
        run: |
          build/unit | tee build/test.log
          tests/cli.sh build/ini | tee -a build/test.log
          echo "cases=$(grep -c ': ok$' build/test.log)" >> "$GITHUB_OUTPUT"
        shell: bash
      - name: Report
        if: steps.test.outputs.cases > 10
        run: echo "${{ steps.test.outputs.cases }} cases passed"
      - uses: actions/upload-artifact@v4
        with:
          name: program
          path: |
            build/ini
            build/test.log

  package:
    needs: program
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: program
          path: build
      - name: Package
        env:
          CASES: ${{ needs.program.outputs.cases }}
        run: |
          mkdir -p dist/ini
          cp build/ini README.md dist/ini/
          chmod 755 dist/ini/ini
          echo "$CASES cases passed" > dist/ini/TESTED
          tar --create --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner \
              --directory dist ini | gzip --no-name > dist/ini.tar.gz
          rm -r dist/ini
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist/ini.tar.gz
