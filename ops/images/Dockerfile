# The images of coordinators and agents, from a folder with the program of a release: `push`, beside this, builds both.
# checkov:skip=CKV_DOCKER_2:Kubernetes ignores an image's check, and the manifests have probes.
# checkov:skip=CKV_DOCKER_7:All bases have tags, in the arguments.

# It wants a C library and nothing else: no shell.
ARG COORDINATOR_BASE=gcr.io/distroless/cc-debian13:nonroot
# Jobs run in this one's system, unless they bring an image. `actions/setup-python` and its like have builds for Ubuntu alone.
ARG AGENT_BASE=ubuntu:24.04
# Of this one only node and npm are taken. Actions are written for that release, and it also runs them in jobs' containers.
ARG NODE_BASE=node:24-bookworm-slim

FROM ${COORDINATOR_BASE} AS coordinator
COPY stead /usr/local/bin/stead
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/stead", "coordinator"]

FROM ${NODE_BASE} AS node

FROM ${AGENT_BASE} AS agent
ARG PACKAGES="bash ca-certificates curl git gzip jq libatomic1 libicu74 libsqlite3-0 lsb-release make openssh-client tar unzip xz-utils zstd"
RUN apt-get update && apt-get install --yes --no-install-recommends ${PACKAGES} && rm -rf /var/lib/apt/lists/*
COPY --from=node /usr/local/bin/node /usr/local/bin/node
COPY --from=node /usr/local/lib/node_modules/npm /usr/local/lib/node_modules/npm
RUN for name in npm npx; do ln -sf ../lib/node_modules/npm/bin/$name-cli.js /usr/local/bin/$name; done && npm --version
COPY stead /usr/local/bin/stead
# As root, so that each job has a user of its own, and a sandbox.
ENTRYPOINT ["/usr/local/bin/stead", "agent"]
