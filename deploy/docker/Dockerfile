# FirnDB container image: runs as a non-root user, with one data volume and a health check.
#
# From a prebuilt binary, copied next to this file as `firn`:
#
#   cargo build --profile dist --package firn && cp target/dist/firn deploy/docker/
#   docker build --target local -t firn deploy/docker
#
# From source, at the root of the repository. This needs only Docker with BuildKit, the default builder:
#
#   docker build --target source -t firn -f deploy/docker/Dockerfile .
#
# BASE must provide libgcc and a glibc at least as new as the binary requires.
# It must also have CA certificates in /etc/ssl/certs, or apt-get to install them.
# RUST must provide a C compiler, which builds Lua and AWS-LC. The official slim images include gcc.
ARG BASE=debian:trixie-slim
ARG RUST=rust:1.100-slim-trixie

FROM ${BASE} AS base
# Backups to an https:// object store and imports over TLS verify the server with these certificates.
RUN if [ -z "$(ls -A /etc/ssl/certs 2>/dev/null)" ]; then \
      apt-get update \
      && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends ca-certificates \
      && rm -rf /var/lib/apt/lists/*; \
    fi
# A user without a login shell. Its UID and GID are fixed, so file ownership on volumes survives image upgrades.
# The volume's root holds temporary files, also for a container that runs with --user. So it has the mode of /tmp. The
# server creates its own directories there with the mode 0700.
RUN echo 'firn:x:65532:' >> /etc/group \
 && echo 'firn:x:65532:65532::/var/lib/firn:/usr/sbin/nologin' >> /etc/passwd \
 && mkdir -p /var/lib/firn && chown 65532:65532 /var/lib/firn && chmod 1777 /var/lib/firn
# Checkpoints are hard links to data files, so they must be on the same volume.
# With --read-only, nothing but the volume can be written. TMPDIR is its root, which every existing volume has.
ENV FIRN_DATA_DIR=/var/lib/firn/data \
    FIRN_CHECKPOINT_DIR=/var/lib/firn/checkpoints \
    TMPDIR=/var/lib/firn \
    FIRN_HTTP=0.0.0.0:8080 \
    FIRN_RESP=0.0.0.0:6379 \
    FIRN_LOG_FORMAT=json
USER 65532:65532
WORKDIR /var/lib/firn
VOLUME /var/lib/firn
EXPOSE 8080 6379 7001
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s --retries=3 CMD ["firn", "health"]
ENTRYPOINT ["firn"]
CMD ["serve"]

FROM base AS local
COPY firn /usr/local/bin/firn
# `cargo xtask package` supplies the licences. With the Dockerfile, this step has a file to copy without them too.
COPY Dockerfile THIRD-PARTY-LICENSES* /usr/share/doc/firn/

FROM ${RUST} AS build
WORKDIR /src
# Copy the whole workspace: cargo loads the manifest of every member, and .cargo/config.toml configures AWS-LC.
COPY . .
RUN cargo build --profile dist --locked --package firn
RUN cargo xtask licences > THIRD-PARTY-LICENSES

FROM base AS source
COPY --from=build /src/target/dist/firn /usr/local/bin/firn
COPY --from=build /src/THIRD-PARTY-LICENSES /usr/share/doc/firn/
