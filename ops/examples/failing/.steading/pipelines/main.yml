name: failing
on: push

jobs:
  test:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - name: Passes
        run: echo "one test passed"
      - name: Fails
        run: ./check.sh
      - name: Never reached
        run: echo "not printed"

  flaky:
    runs-on: ubuntu-latest
    continue-on-error: true
    steps:
      - name: Dies of a signal
        run: kill -SEGV $$

  release:
    needs: test
    runs-on: ubuntu-latest
    steps:
      - run: echo "never released"

  clean-up:
    needs: test
    if: always()
    runs-on: ubuntu-latest
    steps:
      - name: Clean up
        run: echo "test ended with ${{ needs.test.result }}"
