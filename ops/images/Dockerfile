# The coordinator, agent and engine images. Run `build` or `push`, which add the `stead` binary to the build context.
# See ../docs/images.md.
# checkov:skip=CKV_DOCKER_2:Kubernetes ignores an image's health check, and the chart has probes.
# checkov:skip=CKV_DOCKER_7:All bases have tags, in the arguments.

# The coordinator needs only glibc, libgcc and CA certificates.
ARG COORDINATOR_BASE=gcr.io/distroless/cc-debian13:nonroot
# Any supported Debian or Ubuntu release works. `actions/setup-python` has builds only for Ubuntu.
ARG AGENT_BASE=ubuntu:26.04
# The engine is this distribution's Docker package.
ARG ENGINE_BASE=debian:13-slim
# The source of node and npm. Actions declare `node24`, so this is not the newest Node.js release.
ARG NODE_BASE=node:24-trixie-slim
# The source of the Docker CLI and its plugins, which are statically linked.
ARG DOCKER_BASE=docker:29-cli

FROM ${COORDINATOR_BASE} AS coordinator
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/stead", "coordinator"]
COPY stead /usr/local/bin/stead

FROM ${ENGINE_BASE} AS engine
COPY install-packages engine/packages /usr/local/share/steading/
RUN /usr/local/share/steading/install-packages && rm -rf /var/lib/apt/lists/*
# Older versions cannot set the MTU of new networks, and round the 64-bit numbers in a container's configuration.
RUN apt-get satisfy --simulate "docker.io (>= 24), jq (>= 1.7)"
COPY engine/engine engine/engine-ready /usr/local/bin/
COPY engine/runc /usr/local/libexec/without-cgroups/runc
# `container` stops dockerd from loading AppArmor profiles. Go programs trust every file in SSL_CERT_DIR.
ENV container=docker SSL_CERT_DIR=/etc/ssl/certs:/usr/local/share/ca-certificates
# containerd's shims are orphans by design, so they need a reaper.
ENTRYPOINT ["tini", "-s", "--", "/usr/local/bin/engine"]

FROM ${NODE_BASE} AS node

FROM ${DOCKER_BASE} AS docker-cli

FROM ${AGENT_BASE} AS agent
COPY install-packages agent/packages /usr/local/share/steading/
ARG EXTRA_PACKAGES=""
# As on GitHub's runners, `sudo apt-get install` asks no questions, and the package lists stay in the image.
RUN /usr/local/share/steading/install-packages "${EXTRA_PACKAGES}" && \
    echo 'debconf debconf/frontend select Noninteractive' | debconf-set-selections
COPY agent/apt.conf /etc/apt/apt.conf.d/90steading
COPY agent/pip.conf /etc/pip.conf
COPY --from=docker-cli /usr/local/bin/docker /usr/local/bin/docker
COPY --from=docker-cli /usr/local/libexec/docker/cli-plugins /usr/local/libexec/docker/cli-plugins
COPY --from=node /usr/local/bin/node /usr/local/bin/node
COPY --from=node /usr/local/lib/node_modules /usr/local/lib/node_modules
RUN ln -sf ../lib/node_modules/npm/bin/npm-cli.js /usr/local/bin/npm && \
    ln -sf ../lib/node_modules/npm/bin/npx-cli.js /usr/local/bin/npx && \
    if [ -d /usr/local/lib/node_modules/corepack ]; then \
      ln -sf ../lib/node_modules/corepack/dist/corepack.js /usr/local/bin/corepack; \
    fi && \
    npm --version && docker buildx version && docker compose version
# The agent runs as root, so that it can give each job its own user, network and root directory.
ENTRYPOINT ["/usr/local/bin/stead", "agent"]
COPY stead /usr/local/bin/stead
