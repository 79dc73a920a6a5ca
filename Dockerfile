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
RUN groupadd --gid 65532 tidelog \
    && useradd --uid 65532 --gid tidelog --no-create-home --shell /usr/sbin/nologin tidelog \
    && install --directory --owner=tidelog --group=tidelog /var/lib/tidelog
COPY --from=build /src/target/release/tidelog /usr/local/bin/tidelog
USER tidelog
VOLUME /var/lib/tidelog
# The client listener and the admin port.
EXPOSE 9092 9644
STOPSIGNAL SIGTERM
# The image has no curl, so bash requests /readyz.
HEALTHCHECK --interval=5s --timeout=3s --start-period=10s CMD ["bash", "-c", \
    "exec 3<>/dev/tcp/127.0.0.1/9644 && printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3 && read -r _ status _ <&3 && [ \"$status\" = 200 ]"]
# Defaults that a file, a variable or a flag overrides. They are variables, so that arguments to
# `docker run`, such as `--advertise HOST:PORT`, keep the data directory on the volume.
ENV TIDELOG_FALLBACK_LOG_DIRS=/var/lib/tidelog \
    TIDELOG_FALLBACK_ADMIN_LISTENER=0.0.0.0:9644
ENTRYPOINT ["tidelog"]
CMD []
