# Runs until the scenario creates a file in this job's pod, so it cannot pass on another agent.
on: push
jobs:
  wait:
    runs-on: ubuntu-latest
    steps:
      - run: echo waiting; until test -e ${{ vars.SHARED || '/shared' }}/released; do sleep 1; done
