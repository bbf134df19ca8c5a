name: upload-sarif, on this machine
description: Says how many results there are
inputs:
  sarif_file: {required: true}
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        echo "stands for github/codeql-action/upload-sarif - uploads nothing"
        echo "$(grep -c ruleId '${{ inputs.sarif_file }}' || true) results"
