#!/usr/bin/env bash
# Compares a whole `stead run` of 1,000 `true` jobs with 1,000 `/bin/true` tasks on a HyperQueue server
# that is already running. The two alternate, and the script prints their median times as one JSON line.
# It installs HyperQueue from PyPI into a temporary directory.
#
#   benches/hyperqueue.sh target/release/stead
set -euo pipefail
stead=$(realpath "$1")
scratch=$(mktemp -d -p "$PWD")
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --target tools hyperqueue==0.27.0
mkdir project
{
  printf 'on: push\njobs:\n'
  # A matrix is limited to 256 jobs.
  for job in a b c d; do
    echo "  $job: {runs-on: ubuntu-latest, strategy: {matrix: {leg: [$(seq -s, 250)]}}, steps: [{run: 'true'}]}"
  done
} >project/ci.yml

PYTHONPATH=tools python3 - "$stead" 2>log <<'END' | tail -n 1 || { tail log >&2 && exit 1; }
import json, os, statistics, subprocess, sys, time

from hyperqueue import Job, LocalCluster
from hyperqueue.cluster import WorkerConfig

ours, theirs = [], []
with LocalCluster() as cluster:
    cluster.start_worker(WorkerConfig(cores=len(os.sched_getaffinity(0))))
    client = cluster.client()
    for _ in range(6):
        began = time.time()
        subprocess.run([sys.argv[1], "run", "ci.yml", "--source=."], cwd="project", check=True, stdout=subprocess.DEVNULL)
        ours.append(time.time() - began)
        job = Job()
        tasks = [job.program(["/bin/true"]) for _ in range(1000)]
        # HyperQueue's client reports completion up to a second late, so a final task records the time.
        job.program(["touch", os.path.abspath("ended")], deps=tasks)
        began = time.time()
        client.wait_for_jobs([client.submit(job)])
        theirs.append(os.stat("ended").st_mtime - began)
ours, theirs = (statistics.median(times[1:]) for times in (ours, theirs))
print(json.dumps({"measure": "1000_jobs_beside_hyperqueue", "stead_ms": round(ours * 1000),
                  "hyperqueue_ms": round(theirs * 1000), "ratio": round(ours / theirs, 2), "budget_ratio": 0.8}))
END
