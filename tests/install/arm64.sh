#!/usr/bin/env bash
# Unpacks the tarball for arm64, and runs the smoke tests against its binary under qemu.
#
# usage: tests/install/arm64.sh FOLDER      (where scripts/package --target has written)
#
# The binary starts itself again, so the kernel must hand it to qemu. That rule exists only in a
# user namespace of this test, which needs Linux 6.7.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "$0")/../../scripts/lib/common.sh"

if [ "${1:-}" = --inside ]; then
    mkdir "$2/binfmt"
    mount -t binfmt_misc binfmt_misc "$2/binfmt"
    # A node's child processes don't inherit QEMU_LD_PREFIX.
    printf '#!/bin/sh\nexec %s -L /usr/aarch64-linux-gnu "$@"\n' "$(command -v qemu-aarch64)" >"$2/qemu"
    chmod +x "$2/qemu"
    # The bytes at offset 18 of an ELF file name its processor.
    printf ':aarch64:M:18:\\xb7\\x00::%s:' "$2/qemu" >"$2/binfmt/register"
    # Beside a second emulated cluster, a node can take a minute to restart.
    export RUST_TEST_THREADS=1
    # A release build lacks the file system with which two tests simulate a power loss.
    export excluded='_survive_power_losses_|_loses_power$'
    NODE_BINARY="$2/tidelog" exec "$ROOT/scripts/test" tests/smoke
fi

[ $# = 1 ] || die "usage: tests/install/arm64.sh FOLDER"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
tar -xf "$1"/tidelog-*-aarch64.tar.gz -C "$work" --strip-components=1
[[ "$(readelf --file-header "$work/tidelog")" = *AArch64* ]] || die "The binary is not for arm64."
compgen -G "$1/tidelog-*-manylinux_2_*_aarch64.whl" >/dev/null || die "No wheel is for arm64."
fields="$(dpkg-deb --field "$1"/tidelog_*_arm64.deb Architecture Depends)"
[[ "$fields" = *"Architecture: arm64"*" libc6 ("* ]] || die "The Debian package has: $fields"
unshare --user --map-root-user --mount "$0" --inside "$work"
