name: codecov-action, on this machine
description: Says what the report says
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        echo "stands for codecov/codecov-action - uploads nothing"
        grep -o 'lines-valid="[0-9]*" lines-covered="[0-9]*"' coverage.xml
