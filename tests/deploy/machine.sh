# shellcheck shell=bash
# Shared by the scripts of this folder: a throw-away machine that runs Docker, Kubernetes or qemu.
#
# The machine is a Debian tree in its own mount, network, process, host-name and cgroup namespaces.
# It has no route out, /proc/sys and /sys are read-only in it, and its cgroups are new children of
# the caller's. So an engine in it can't change the computer, and nothing is pulled from a registry.
#
# Needs root, mmdebstrap, dpkg-dev and micromamba. Tried only on a computer with cgroup v1.
#   TIDELOG_BIN  the binary, built for Debian 12's C library or an older one; by default a release build
#   WORK         a folder for downloads and state (about 6 GB). Downloads are reused.
#   ONLY         the parts to run, of those in the last line of the cases
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib/common.sh"

HERE=$ROOT/tests/deploy
WORK=${WORK:-$TARGET/deploy}
NAME=${NAME:-$(basename "$0" .sh)}
STATE=$WORK/state-$NAME
mkdir -p "$WORK"
cd "$ROOT"
if ! have mmdebstrap || ! have dpkg-scanpackages; then apt_install mmdebstrap dpkg-dev; fi
if [ -z "${TIDELOG_BIN:-}" ]; then
    cargo build --release --locked -p tidelog-server
    TIDELOG_BIN=$TARGET/release/tidelog
fi

bootstrap() {
    unshare --mount mmdebstrap --quiet --mode=root --variant=apt --dpkgopt=force-unsafe-io "$@"
}

# Debian 13 has a Docker and a containerd that are new enough for Compose and Kubernetes 1.34.
get_tools() {
    [ -d "$WORK/root" ] || {
        rm -rf "$WORK/root.new"
        bootstrap --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
            --include=docker.io,docker-cli,containerd,runc,iptables,iproute2,containernetworking-plugins,conntrack \
            --include=etcd-server,procps,curl,jq,kcat,openssl,python3-confluent-kafka,mount,util-linux,tini \
            --include=busybox-static,e2fsprogs,qemu-system-x86,openssh-client,prometheus,docker-buildx trixie "$WORK/root.new"
        mv "$WORK/root.new" "$WORK/root"
    }
    [ -x "$WORK/conda/bin/kubelet" ] || micromamba create --yes --quiet --prefix "$WORK/conda" -c conda-forge \
        kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 kubernetes-helm coredns \
        docker-compose=2.29
}

# Stands in for debian:bookworm-slim. Its only package source is a folder with ca-certificates.
# shellcheck disable=SC2016 # the hooks expand their own arguments
get_base_image() {
    [ -f "$WORK/base.tar" ] && return
    bootstrap --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --customize-hook='mkdir -p "$1/srv/debs" && cd "$1/srv/debs" &&
            APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get -qq download ca-certificates openssl libssl3 &&
            dpkg-scanpackages . >Packages 2>/dev/null &&
            echo "deb [trusted=yes] file:/srv/debs ./" >"$1/etc/apt/sources.list.new"' \
        --customize-hook='mv "$1/etc/apt/sources.list.new" "$1/etc/apt/sources.list"' \
        --variant=minbase --skip=cleanup/apt/lists --format=tar bookworm "$WORK/base.new"
    mv "$WORK/base.new" "$WORK/base.tar"
}

# Prints "HIERARCHY FOLDER" for this machine's new cgroup in each hierarchy.
new_cgroups() {
    local controllers path top
    while IFS=: read -r _ controllers path; do
        top=/sys/fs/cgroup/${controllers#name=}
        [ -n "$controllers" ] || [ ! -d /sys/fs/cgroup/unified ] || top=/sys/fs/cgroup/unified
        [ ! -d "$top" ] || echo "${controllers:-v2} ${top%/}${path%/}/tidelog-$NAME"
    done </proc/self/cgroup
}

join_cgroups() {
    local folder
    while read -r _ folder; do echo $BASHPID >"$folder/shell/cgroup.procs"; done <"$STATE/cgroups"
}

start_machine() {
    rm -rf "$STATE"
    mkdir -p "$STATE"/{lab,upper,scratch,top}
    new_cgroups >"$STATE/cgroups"
    local folder child file
    while read -r _ folder; do
        for child in "$folder" "$folder/shell"; do
            mkdir "$child"
            for file in cpuset.cpus cpuset.mems; do
                [ ! -f "$child/tasks" ] || [ ! -f "$child/$file" ] || cat "$child/../$file" >"$child/$file"
            done
        done
        # The whole machine would otherwise weigh as much as one thread outside it.
        [ ! -f "$folder/cpu.shares" ] || echo 8192 >"$folder/cpu.shares"
    done <"$STATE/cgroups"
    (
        while read -r _ folder; do echo $BASHPID >"$folder/cgroup.procs"; done <"$STATE/cgroups"
        exec setsid unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child \
            bash "$HERE/machine-init.sh" "$WORK" "$STATE" "$PWD" "$HERE"
    ) </dev/null >"$STATE/init.log" 2>&1 &
    echo $! >"$STATE/pid"
    for _ in $(seq 100); do
        [ ! -f "$STATE/lab/up" ] || return 0
        sleep 0.2
    done
    cat "$STATE/init.log"
    return 1
}

# inside COMMAND...: the checkout is /src, this folder /cases, $WORK /downloads, and the state /lab.
inside() (
    join_cgroups
    exec nsenter --target "$(pgrep -P "$(cat "$STATE/pid")")" --all --root --wdns=/src env -i HOME=/lab \
        PATH=/lab/bin:/usr/sbin:/usr/bin:/downloads/conda/bin DOCKER_HOST=unix:///lab/docker.sock \
        KUBECONFIG=/lab/admin.kubeconfig ONLY="${ONLY:-}" "$@"
)

# The end of the first process ends all others, and with them the mounts and the network.
stop_machine() {
    local first folder
    if first=$(pgrep -P "$(cat "$STATE/pid")"); then kill -KILL "$first"; fi
    while read -r _ folder; do
        for _ in $(seq 100); do
            [ -d "$folder" ] || break
            find "$folder" -depth -type d -exec rmdir {} + 2>/dev/null || sleep 0.3
        done
    done <"$STATE/cgroups"
}

# run_inside SCRIPT [COMMAND]: starts the machine, runs a script of this folder in it, and removes it.
# The command prepares $STATE/lab. After a failure, that folder stays, with the engines' logs.
run_inside() {
    trap stop_machine EXIT
    start_machine
    install -D --strip "$TIDELOG_BIN" "$STATE/lab/bin/tidelog"
    "${2:-true}"
    inside bash "/cases/$1"
    trap - EXIT
    stop_machine
    rm -rf "$STATE"
}

# Provides the binary and the sources of the latest release in /lab/released.
add_release() {
    local binary
    binary=$(scripts/lib/build-release "$LATEST_RELEASE")
    install -D --strip "$binary" "$STATE/lab/released/tidelog"
    git archive "$LATEST_RELEASE" | tar -x -C "$STATE/lab/released"
}
