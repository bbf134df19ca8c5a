name: setup-buildx-action, on this machine
description: Gives Docker a `buildx` that builds for this machine, and pushes nothing
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        echo "stands for docker/setup-buildx-action - images are built for this machine alone, and stay in its engine"
        install -D "$GITHUB_ACTION_PATH/docker-buildx" "$RUNNER_TEMP/docker/cli-plugins/docker-buildx"
        echo "DOCKER_CONFIG=$RUNNER_TEMP/docker" >> "$GITHUB_ENV"
