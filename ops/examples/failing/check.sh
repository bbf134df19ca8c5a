#!/bin/sh
# Simulates a test suite with one failing case.
for number in 1 2 3; do
    echo "case $number: ok"
done
echo "::error file=check.sh,line=9,title=case 4::want 4, got 5"
echo "case 4: want 4, got 5" >&2
exit 7
