# shellcheck shell=bash
# Shared by the scripts that run in the throw-away machine.
set -uo pipefail
passed=0 failed=0 LOAD=/lab/load

# check TEXT COMMAND...: counts the result, and shows the output of a failure.
check() {
    local text=$1 began=$SECONDS log
    shift
    log=$(mktemp)
    if "$@" >"$log" 2>&1; then
        passed=$((passed + 1))
        echo "ok    $text ($((SECONDS - began)) s)"
        grep '^note:' "$log" | sed 's/^/      /'
    else
        failed=$((failed + 1))
        echo "FAIL  $text ($((SECONDS - began)) s)"
        tail -n 15 "$log" | cut -c1-400 | sed 's/^/      /'
    fi
}

# Runs the functions named, or those of $ONLY.
run_parts() {
    local part
    for part in ${ONLY:-$*}; do "$part"; done
    echo "$passed passed, $failed failed"
    [ "$failed" = 0 ]
}

# within SECONDS COMMAND...
within() {
    local end=$((SECONDS + $1))
    shift
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < end)) || { "$@"; return; }
        sleep 1
    done
}

# prints PATTERN COMMAND...
prints() {
    local pattern=$1 output
    shift
    output=$("$@" 2>&1)
    echo "$output"
    grep -qE -- "$pattern" <<<"$output"
}

# round_trip ADDRESS [kcat's options]: writes a record to a new topic and reads it.
round_trip() {
    local topic=trip-$RANDOM$RANDOM
    echo hello | timeout 60 kcat -b "$@" -P -t "$topic" -X message.timeout.ms=30000 &&
        prints '^hello$' timeout 30 kcat -b "$@" -C -t "$topic" -e -q
}

# start_load ADDRESS TOPIC [KEY=VALUE...], and end_load, which fails if a record failed or is missing.
start_load() {
    python3 /cases/load.py "$@" >"$LOAD.out" 2>"$LOAD.err" &
    load=$!
    within 90 grep -q started "$LOAD.out"
}
end_load() {
    kill -TERM "$load"
    within 240 grep -q '^verdict' "$LOAD.out"
    cat "$LOAD.out"
    grep -q '^verdict: good' "$LOAD.out"
}

start_docker() {
    mkdir -p /lab/.docker/cli-plugins
    ln -sf /downloads/conda/bin/docker-compose /lab/.docker/cli-plugins/
    setsid dockerd --host "$DOCKER_HOST" --data-root /lab/docker --exec-root /run/docker \
        --exec-opt native.cgroupdriver=cgroupfs </dev/null >>/lab/dockerd.log 2>&1 &
    within 120 docker info
}

# build_image CONTEXT BINARY ARGUMENTS...: builds a Dockerfile from stand-ins for its two images. In
# the builder, `cargo` only copies the binary, and notes whether its last build's files are there.
build_image() {
    docker image inspect debian:bookworm-slim &>/dev/null || docker import /downloads/base.tar debian:bookworm-slim
    mkdir -p /lab/builder
    cp "$2" /lab/builder/tidelog
    cat >/lab/builder/cargo <<'END'
#!/bin/sh
[ ! -d target/deps ] || touch /reused
target=$(echo "$*" | sed -n 's/.*--target \([^ ]*\).*/\1/p')
mkdir -p target/deps && install -D /built/tidelog "target/$target/release/tidelog"
END
    printf '#!/bin/sh\ncp "$%s" "$%s"\n' 3 2 >"/lab/builder/$(uname -m)-linux-gnu-strip"
    cat >/lab/builder/Dockerfile <<'END'
FROM debian:bookworm-slim
COPY tidelog /built/
COPY --chmod=755 cargo *-strip /usr/local/bin/
RUN for name in apt-get rustup strip; do ln -s /bin/true /usr/local/bin/$name; done
END
    docker build --quiet --tag "$(grep -o 'rust:[^ ]*' "$1/Dockerfile")" /lab/builder &&
        docker build "${@:3}" "$1"
}
