#!/usr/bin/env bash
# Starts three nodes on this machine as one cluster, from node1.toml to node3.toml, and says how to
# reach them. Nodes that run already are left alone, so this also brings back one that you killed.
# Data, logs and process ids are in tidelog-data beside this script, and the next start finds them.
#
# If a node fails, the others keep running, unless the cluster has never come up.
#
# TIDELOG_BIN=<path> uses a binary that is already built. stop.sh ends the nodes.
set -euo pipefail

cluster="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
root="$(cd "$cluster/../.." && pwd)"
data="$cluster/tidelog-data"
# Seconds until all nodes must be ready.
PATIENCE=60
# What a node says that somebody must help.
NOT_READY=' is running, but not ready: '
started=()

main() {
    [ $# = 0 ] || usage "$1"
    find_tidelog
    mkdir -p "$data"
    trap end_started EXIT
    for node in 1 2 3; do
        is_running "$node" || start "$node"
    done
    wait_until_ready
    trap - EXIT
    say_how_to_connect
}

usage() {
    sed -n '2,/^set/{/^# \{0,1\}/s///p}' "${BASH_SOURCE[0]}"
    case "$1" in -h | --help) exit 0 ;; esac
    die "" "unknown argument: $1"
}

die() {
    printf '%s\n' "$@" >&2
    exit 1
}

find_tidelog() {
    if [ -n "${TIDELOG_BIN:-}" ]; then
        tidelog="$(command -v "$TIDELOG_BIN")" || die "TIDELOG_BIN: $TIDELOG_BIN is no program."
    else
        echo "building tidelog (about 17 processor minutes the first time)"
        cargo build --manifest-path "$root/Cargo.toml" -p tidelog-server
        tidelog="${CARGO_TARGET_DIR:-$root/target}/debug/tidelog"
    fi
    tidelog="$(realpath "$tidelog")"
}

# A process id may belong to another program by now: a node is known by its settings' file.
is_running() {
    local pid
    pid="$(cat "$data/node$1.pid" 2>/dev/null)" &&
        grep -qzxF "$cluster/node$1.toml" "/proc/$pid/cmdline" 2>/dev/null
}

# In a session of its own, so that it outlives this terminal.
start() {
    cd "$cluster"
    : >"$data/node$1.out"
    setsid "$tidelog" serve --config "$cluster/node$1.toml" \
        >"$data/node$1.out" 2>>"$data/node$1.log" </dev/null &
    echo $! >"$data/node$1.pid"
    started+=("$1")
}

# A node prints that it is ready. Its admin port would not do: somebody else may have that.
wait_until_ready() {
    local deadline=$((SECONDS + PATIENCE))
    for node in 1 2 3; do
        until grep -q 'is ready$' "$data/node$node.out"; do
            find_ended
            ! grep -q "$NOT_READY" "$data/node$node.out" ||
                die "" "Node $node$(sed -n "s/.*\($NOT_READY\)/\1/p" "$data/node$node.out")"
            [ $SECONDS -lt $deadline ] ||
                give_up "$node" "Node $node is not ready after $PATIENCE s."
            sleep 0.1
        done
    done
}

# Others may wait for it.
find_ended() {
    local node
    for node in "${started[@]}"; do
        kill -0 "$(cat "$data/node$node.pid")" 2>/dev/null ||
            give_up "$node" "Node $node has ended."
    done
}

give_up() {
    tail -n 10 "$data/node$1.log" >&2
    die "" "$2 Above is the end of its log, $data/node$1.log."
}

# What does not become a cluster does not stay. One that was there before may need its nodes.
end_started() {
    local node running=()
    for node in "${started[@]}"; do
        ! is_running "$node" || running+=("$node")
    done
    [ ${#running[@]} -gt 0 ] || return 0
    if has_come_up; then
        echo "Started and still running: node ${running[*]}. stop.sh ends them." >&2
        return 0
    fi
    for node in "${running[@]}"; do
        kill "$(cat "$data/node$node.pid")" 2>/dev/null || true
    done
    wait
    echo "Ended again, because the cluster has never come up: node ${running[*]}." >&2
}

# A node writes down who it is once it has a cluster.
has_come_up() {
    compgen -G "$data/node[123]/identity" >/dev/null
}

say_how_to_connect() {
    local brokers=127.0.0.1:9092,127.0.0.1:9093,127.0.0.1:9094
    cat <<END
Three nodes run as one cluster. Clients connect to any of them:

  export TIDELOG_BOOTSTRAP_SERVERS=$brokers
  echo hello | $tidelog produce greetings --create
  $tidelog consume greetings
  $tidelog raft status --bootstrap-server 127.0.0.1:9092

  kcat -b $brokers -L
  kafka-topics.sh --bootstrap-server $brokers --list

Metrics are on http://127.0.0.1:9644/metrics, and on 9645 and 9646. Data and logs are in
$data
tests/cluster/stop.sh ends the nodes and keeps their data.
END
}

main "$@"
