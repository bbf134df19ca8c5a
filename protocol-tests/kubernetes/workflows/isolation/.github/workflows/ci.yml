# Needs values/shared-volume.yaml, so that all jobs run in one pod and the two servers can wait for each other.
on: push
jobs:
  install:
    runs-on: ubuntu-latest
    steps:
      - name: Build a package
        run: |
          umask 022
          mkdir -p package/DEBIAN package/usr/bin
          printf '%s\n' 'Package: greet' 'Version: 1' 'Architecture: all' 'Maintainer: Ada <ada@example.com>' \
            'Description: Prints a greeting' >package/DEBIAN/control
          printf '#!/bin/sh\necho hello\n' >package/usr/bin/greet
          chmod +x package/usr/bin/greet
          dpkg-deb --build --root-owner-group package local.deb
      - run: sudo apt-get install --yes ./local.deb
      - run: test "$(greet)" = hello
      - name: Root cannot see the agent's files, directly or through a process
        run: |
          test "$(sudo id -u)" = 0
          sudo sh -ec 'for root in / /proc/[0-9]*/root; do
            test ! -e "$root/data/identity"
            test ! -e "$root/data/work/RUNNING"
          done'

  next:
    needs: install
    runs-on: ubuntu-latest
    steps:
      - run: |
          test ! -e /usr/bin/greet
          test -z "$(dpkg-query --show)"

  serve:
    runs-on: ubuntu-latest
    needs: next
    timeout-minutes: 2
    strategy:
      matrix:
        leg: [a, b]
    env:
      LEG: ${{ matrix.leg }}
    steps:
      - run: |
          wait_for_both_legs() {
            touch "/shared/$1-$LEG"
            until test -e "/shared/$1-a" && test -e "/shared/$1-b"; do sleep 0.1; done
          }
          echo "$LEG" >index.html
          # The server moves to the background once it is listening.
          busybox httpd -p 3000 >/dev/null
          wait_for_both_legs listening
          answer=$(busybox wget -q -O - http://127.0.0.1:3000/)
          wait_for_both_legs answered
          test "$answer" = "$LEG"

  cluster-service:
    runs-on: ubuntu-latest
    timeout-minutes: 2
    steps:
      # The short name also needs the pod's DNS search path.
      - run: exec 3<>/dev/tcp/steading-clients.steading/7000
