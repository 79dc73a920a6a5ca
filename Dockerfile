# The stripped binary on a small Debian, run by an unprivileged user.
FROM rust:1.95-slim-bookworm AS build
WORKDIR /src
COPY . .
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/* \
    && cargo build --release --locked -p tidelog-server \
    && strip target/release/tidelog

FROM debian:bookworm-slim
# The CA certificates verify an identity provider's JWKS and token URLs.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 65532 tidelog \
    && useradd --uid 65532 --gid tidelog --no-create-home --shell /usr/sbin/nologin tidelog \
    && install --directory --owner=tidelog --group=tidelog /var/lib/tidelog
COPY --from=build /src/target/release/tidelog /usr/local/bin/tidelog
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 65532:65532
VOLUME /var/lib/tidelog
# The client listener and the admin port.
EXPOSE 9092 9644
# An image can't raise the 10 s that `docker stop` waits: use `docker run --stop-timeout 300`.
STOPSIGNAL SIGTERM
# The image has no curl, so bash requests /readyz. The start period covers a recovery on a slow
# volume, and ends with the first success.
HEALTHCHECK --interval=5s --timeout=3s --start-period=30m CMD ["bash", "-c", \
    "exec 3<>/dev/tcp/127.0.0.1/9644 && printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3 && read -r _ status _ <&3 && [ \"$status\" = 200 ]"]
# Defaults that a file, a variable or a flag overrides. They are variables, so that arguments to
# `docker run`, such as `--advertise HOST:PORT`, keep the data directory on the volume.
ENV TIDELOG_FALLBACK_LOG_DIRS=/var/lib/tidelog \
    TIDELOG_FALLBACK_ADMIN_LISTENER=:9644
ENTRYPOINT ["tidelog"]
CMD []
