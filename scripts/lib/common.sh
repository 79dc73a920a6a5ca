# shellcheck shell=bash
# Shared by the scripts: where things are, and how to say what goes on.

ROOT="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
TARGET="${CARGO_TARGET_DIR:-$ROOT/target}"
# Clients, jars and tools of the tests live here, never in the system.
# shellcheck disable=SC2034
TOOLS="$TARGET/tools"
# Where the machine's Go is too old, scripts/setup puts a newer one here.
PATH="$TOOLS/go-toolchain/bin:$PATH"
# The scripts run these packages with `python -Pm`, which leaves the current folder out of the path.
export PYTHONPATH="$ROOT/scripts/python"
# `power-loss` is a file system that loses unsynced writes. It is inactive until a test enables it.
TEST_FEATURES=(--features tidelog-server/power-loss --features tidelog-tests/smoke)
# shellcheck disable=SC2034
LATEST_RELEASE=5cd7bcca
# The release's binaries run with this glibc or a newer one. It is that of RHEL 8 and most wheels.
# shellcheck disable=SC2034
OLDEST_GLIBC=2.28
# What all clones share. It can be deleted at any time between runs.
# shellcheck disable=SC2034
CACHE="${XDG_CACHE_HOME:-$HOME/.cache}/tidelog"
# The tests' Rust client runs for seconds, so optimising its librdkafka costs more than it saves.
# shellcheck disable=SC2034
RDKAFKA_CFLAGS="${CFLAGS:--O0 -g0}"
# No test reads the debug data of a Go client. The clients, `go vet` and `go test` share Go's cache
# only if they have the same flags.
export GOFLAGS="${GOFLAGS:--buildvcs=false -gcflags=all=-dwarf=false -ldflags=-w}"
# Huge pages spare rustc most of its page faults. Only its allocator reads this, not Tidelog's.
export MALLOC_CONF="${MALLOC_CONF:-thp:always}"

say() {
    if [ -t 1 ]; then
        printf '\n\033[1m== %s\033[0m\n' "$*"
    else
        printf '\n== %s\n' "$*"
    fi
}

die() {
    printf '%s\n' "$@" >&2
    exit 1
}

have() { command -v "$1" >/dev/null 2>&1; }

# Runs its arguments as root, directly or through a sudo that asks for nothing; fails otherwise.
as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif have sudo && sudo -n true 2>/dev/null; then
        sudo -n "$@"
    else
        return 1
    fi
}

# Installs Debian packages, or says what a person has to do.
apt_install() {
    have apt-get || die "Please install these yourself, then run this again: $*"
    say "installing with apt-get: $*"
    {
        as_root apt-get update -qq </dev/null &&
            as_root env DEBIAN_FRONTEND=noninteractive \
                apt-get install -y -qq --no-install-recommends "$@" </dev/null >/dev/null
    } || die "Could not install. As root, run: apt-get install $*"
}

# Prints the comment at the top of the running script.
print_help() { sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0"; }

require_rust() {
    have cargo || die "Rust is missing: install it from https://rustup.rs, then run this again."
}

# install_cross_tools CPU: installs what strips and runs programs for x86_64 or aarch64.
install_cross_tools() {
    local debian=arm64
    if [ "$1" = x86_64 ]; then debian=amd64; fi
    if ! have "$1-linux-gnu-strip" || ! have "qemu-$1" || [ ! -e "/usr/$1-linux-gnu/lib/libc.so.6" ]; then
        apt_install "binutils-${1/_/-}-linux-gnu" "libc6-$debian-cross" qemu-user
    fi
}

# Builds $TARGET/debug/tidelog. Naming a test makes cargo enable the features of the tests'
# dependencies, so that scripts/test reuses the whole build.
build_unoptimised() {
    cargo build --manifest-path "$ROOT/Cargo.toml" "${TEST_FEATURES[@]}" --bin tidelog --test tidy
}
