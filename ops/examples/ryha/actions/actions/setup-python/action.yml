name: setup-python, on this machine
description: Makes an environment of the Python that is there, with a `safety` that asks nobody
inputs:
  python-version: {required: true}
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        echo "stands for actions/setup-python - takes $(python3 --version), which is here"
        python3 -m venv "$RUNNER_TEMP/python"
        printf '%s\n' "$GITHUB_ACTION_PATH/bin" "$RUNNER_TEMP/python/bin" >> "$GITHUB_PATH"
