# The images of coordinators and agents, from a folder with the program of a release: `push`, beside this, builds both.
# checkov:skip=CKV_DOCKER_2:Kubernetes ignores an image's check, and the manifests have probes.
# checkov:skip=CKV_DOCKER_7:Both bases have tags, in the arguments.

# It wants a C library and nothing else: no shell.
ARG COORDINATOR_BASE=gcr.io/distroless/cc-debian13:nonroot
# Jobs run in this one's system, unless they bring an image.
ARG AGENT_BASE=debian:13-slim

FROM ${COORDINATOR_BASE} AS coordinator
COPY stead /usr/local/bin/stead
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/stead", "coordinator"]

FROM ${AGENT_BASE} AS agent
ARG PACKAGES="bash ca-certificates curl git gzip jq make openssh-client tar unzip xz-utils zstd"
RUN apt-get update && apt-get install --yes --no-install-recommends ${PACKAGES} && rm -rf /var/lib/apt/lists/*
COPY stead /usr/local/bin/stead
# As root, so that each job has a user of its own, and a sandbox.
ENTRYPOINT ["/usr/local/bin/stead", "agent"]
