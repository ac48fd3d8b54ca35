# The Atoll server as a container image. See docs/operate/deployment.md.
#
#   docker build --build-arg ATOLL_COMMIT="$(git rev-parse --short HEAD)" --tag atoll .
#
# On x86-64, the build needs about 6 GB of memory.

FROM rust:1.100-bookworm AS build
# The tools of scripts/optimize. Debian ships pgbench with the server.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends bolt-22 llvm-22 postgresql python3 \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# The commit that `atoll --version` prints. The build context has no .git directory.
ARG ATOLL_COMMIT
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    scripts/optimize --strip /atoll \
    && scripts/third-party-notices >THIRD-PARTY-NOTICES

FROM debian:bookworm-slim
# A new volume takes the owner of the directory that it is mounted on. The health check needs curl.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 atoll \
    && useradd --uid 10001 --gid atoll --no-log-init --home-dir /var/lib/atoll --shell /usr/sbin/nologin atoll \
    && install --directory --owner atoll --group atoll --mode 700 /var/lib/atoll
COPY --from=build /atoll /usr/local/bin/atoll
COPY --from=build /src/LICENSE /src/THIRD-PARTY-NOTICES /usr/share/doc/atoll/

# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
WORKDIR /var/lib/atoll
VOLUME /var/lib/atoll
# The server listens beyond loopback only once a role has a password: set ATOLL_PASSWORD_FILE.
ENV ATOLL_DATA=/var/lib/atoll \
    ATOLL_SQL_ADDR=0.0.0.0:5433 \
    ATOLL_HTTP_ADDR=0.0.0.0:8080
EXPOSE 5433 7433 8080

# The port speaks HTTPS if the server has a certificate, which need not name 127.0.0.1.
HEALTHCHECK --interval=5s --timeout=5s --start-period=2m \
    CMD ["sh", "-c", "curl -fs --noproxy '*' 'http://127.0.0.1:8080/ready?require=majority' || curl -fsk --noproxy '*' 'https://127.0.0.1:8080/ready?require=majority'"]
ENTRYPOINT ["atoll"]
CMD ["serve"]
