# Holds more memory than its `resources` allow, but less than the pod has.
on: push
jobs:
  limited:
    runs-on: ubuntu-latest
    x-steading: {resources: {memory: 32MiB}}
    steps:
      - run: dd if=/dev/zero bs=64M count=1 iflag=fullblock | sleep 240
