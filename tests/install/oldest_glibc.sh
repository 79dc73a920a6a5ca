#!/usr/bin/env bash
# Checks that the files for one architecture need nothing newer than the oldest supported glibc, and
# runs the smoke tests with its libraries.
#
# usage: tests/install/oldest_glibc.sh FOLDER CPU      (where scripts/package --target has written)
#
# CPU is x86_64 or aarch64. A binary for the other architecture runs under qemu. It starts itself
# again, so the kernel must hand it to qemu. That rule exists only in a user namespace of this test,
# which needs Linux 6.7.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "$0")/../../scripts/lib/common.sh"

case "$#:${2:-}" in
2:x86_64) machine="X86-64" debian=amd64 elf_machine='\x3e\x00' ;;
2:aarch64) machine=AArch64 debian=arm64 elf_machine='\xb7\x00' ;;
*) die "usage: tests/install/oldest_glibc.sh FOLDER CPU" ;;
esac
folder="$1" cpu="$2"
sysroot="$TOOLS/old-glibc/$cpu-conda-linux-gnu/sysroot"

main() {
    if [ -n "${EMULATED_IN:-}" ]; then run_emulated "$EMULATED_IN"; fi
    "$ROOT/scripts/setup" old-glibc
    work="$(mktemp -d)"
    trap 'rm -rf "$work"' EXIT
    tar -xf "$folder"/tidelog-*-"$cpu".tar.gz -C "$work" --strip-components=1
    check_binary "$work/tidelog"
    check_packages
    if [ "$cpu" = "$(uname -m)" ]; then
        use_old_libraries "$work/tidelog"
        run_smoke_tests "$work/tidelog"
    else
        EMULATED_IN="$work" unshare --user --map-root-user --mount "$0" "$folder" "$cpu"
    fi
}

check_binary() {
    local elf newest
    elf="$(readelf --wide --file-header --dynamic --version-info "$1")"
    [[ "$elf" = *Machine:*"$machine"* ]] || die "The binary is not for $cpu."
    [[ "$elf" != *R*PATH* ]] || die "The binary searches a folder of the build machine."
    newest="$(grep -o 'Name: GLIBC_[^ ]*' <<<"$elf" | cut -d _ -f 2- | sort -V | tail -n 1)"
    is_supported "$newest" || die "The binary needs GLIBC_$newest."
    echo "The binary for $cpu needs glibc $newest."
}

check_packages() {
    local wheels=("$folder"/tidelog-*_"$cpu".whl) fields
    [[ "${wheels[0]}" =~ -manylinux_2_([0-9]+)_ ]] || die "No manylinux wheel is for $cpu."
    is_supported "2.${BASH_REMATCH[1]}" || die "The wheel needs a newer glibc: ${wheels[0]}"
    fields="$(dpkg-deb --field "$folder"/tidelog_*_"$debian".deb Architecture Depends)"
    [[ "$fields" =~ "Architecture: $debian".*" libc6 (>= "([0-9.]+) ]] ||
        die "The Debian package has: $fields"
    is_supported "${BASH_REMATCH[1]}" || die "The Debian package needs a newer glibc: $fields"
}

# is_supported VERSION: returns whether the oldest glibc is at least this one.
is_supported() { [[ "$1" = 2.* ]] && printf '%s\n' "$1" "$OLDEST_GLIBC" | sort -CV; }

# Changes the binary's loader, and checks that every library then comes from the old glibc.
use_old_libraries() {
    local loaded
    patchelf --set-interpreter "$sysroot/lib64/ld-$OLDEST_GLIBC.so" "$1"
    patchelf --force-rpath --set-rpath "$sysroot/lib64" "$1"
    loaded="$(LD_TRACE_LOADED_OBJECTS=1 "$1")"
    [[ "$loaded" = *"libc.so.6 => $sysroot/"* ]] || die "The binary loads: $loaded"
    if grep ' => ' <<<"$loaded" | grep -vF " => $sysroot/"; then die "These are this machine's."; fi
}

run_emulated() {
    mkdir "$1/binfmt"
    mount -t binfmt_misc binfmt_misc "$1/binfmt"
    # A node's child processes don't inherit QEMU_LD_PREFIX.
    printf '#!/bin/sh\nexec %s -L %s "$@"\n' "$(command -v "qemu-$cpu")" "$sysroot" >"$1/qemu"
    chmod +x "$1/qemu"
    # The bytes at offset 18 of an ELF file name its processor.
    printf ':%s:M:18:%s::%s:' "$cpu" "$elf_machine" "$1/qemu" >"$1/binfmt/register"
    # Beside a second emulated cluster, a node can take a minute to restart.
    RUST_TEST_THREADS=1 run_smoke_tests "$1/tidelog"
    exit
}

run_smoke_tests() {
    # A release build lacks the file system with which two tests simulate a power loss.
    excluded='_survive_power_losses_|_loses_power$' NODE_BINARY="$1" "$ROOT/scripts/test" tests/smoke
}

main
