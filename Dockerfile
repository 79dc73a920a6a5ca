# The stripped binary on a small Debian, run by an unprivileged user. It needs BuildKit.
# For another architecture, such as `--platform linux/arm64`, the build cross-compiles.
FROM --platform=$BUILDPLATFORM rust:1.95-slim-bookworm AS build
ARG TARGETARCH
WORKDIR /src
# The toolchain that this file pins must get the target.
COPY rust-toolchain.toml .
RUN case "$TARGETARCH" in \
        amd64) cpu=x86_64 ;; \
        arm64) cpu=aarch64 ;; \
        *) echo "Tidelog builds only for amd64 and arm64" && exit 1 ;; \
    esac \
    && echo "$cpu" >/cpu \
    && if [ "$cpu" = "$(uname -m)" ]; then compiler="gcc libc6-dev"; \
       else compiler="gcc libc6-dev gcc-$(echo "$cpu" | tr _ -)-linux-gnu libc6-dev-$TARGETARCH-cross"; fi \
    && apt-get update \
    && apt-get install --yes --no-install-recommends $compiler \
    && rm -rf /var/lib/apt/lists/* \
    && rustup target add "$cpu-unknown-linux-gnu"
COPY . .
# The caches keep the dependencies. Cargo compares only times, and the cache may be from another
# checkout, so `touch` makes it rebuild all of Tidelog's own crates.
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/src/target,sharing=locked \
    cpu="$(cat /cpu)" \
    && find crates -type f -exec touch {} + \
    && cargo build --release --locked -p tidelog-server --target "$cpu-unknown-linux-gnu" \
        --config "target.$cpu-unknown-linux-gnu.linker=\"$cpu-linux-gnu-gcc\"" \
    && "$cpu-linux-gnu-strip" -o /tidelog "target/$cpu-unknown-linux-gnu/release/tidelog"

FROM debian:bookworm-slim
# Where Kafka's images have their data. The node uses a volume that is mounted there, and a new
# volume gets the owner of the image's directory.
ENV TIDELOG_IMAGE_KAFKA_DIRS="/var/lib/kafka/data /bitnami/kafka/data /tmp/kraft-combined-logs /tmp/kafka-logs /kafka"
# The CA certificates verify remote stores, and an identity provider's JWKS and token URLs.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 65532 tidelog \
    && useradd --uid 65532 --gid tidelog --no-create-home --shell /usr/sbin/nologin tidelog \
    && install --directory --owner=tidelog --group=tidelog /var/lib/tidelog $TIDELOG_IMAGE_KAFKA_DIRS
COPY --from=build /tidelog /usr/local/bin/tidelog
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 65532:65532
VOLUME /var/lib/tidelog
# The client listener and the admin port.
EXPOSE 9092 9644
# An image can't raise the 10 s that `docker stop` waits: use `docker run --stop-timeout 300`.
STOPSIGNAL SIGTERM
# The node writes its addresses to this file, for the health check and for `docker exec`.
ENV TIDELOG_IMAGE_NODE_FILE=/dev/shm/tidelog-node
# The image has no curl, so bash requests /readyz, if the node has an admin port. The start period
# covers a recovery on a slow volume, and ends with the first success.
HEALTHCHECK --interval=5s --timeout=3s --start-period=30m CMD ["bash", "-c", \
    "IFS== read -r _ admin <\"$TIDELOG_IMAGE_NODE_FILE\" || admin=127.0.0.1/9644; [ -n \"$admin\" ] || exit 0; \
    exec 3<>\"/dev/tcp/$admin\" && printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3 && read -r _ status _ <&3 && [ \"$status\" = 200 ]"]
# A published port doesn't lead to the container's loopback, where a node listens by default.
ENV TIDELOG_IMAGE_LISTENS_EVERYWHERE=true
# Defaults that a file, a variable or a flag overrides. They are variables, so that arguments to
# `docker run`, such as `--advertise HOST:PORT`, keep the data directory on the volume.
ENV TIDELOG_FALLBACK_LOG_DIRS=/var/lib/tidelog \
    TIDELOG_FALLBACK_ADMIN_LISTENER=:9644 \
    TIDELOG_DEV_BIND=0.0.0.0
ENTRYPOINT ["tidelog"]
CMD []
