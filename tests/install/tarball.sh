#!/usr/bin/env bash
# Verifies the checksums of the packages, and unpacks and uses the tarball.
#
# usage: tests/install/tarball.sh FOLDER      (where scripts/package has written)
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "$0")/../../scripts/lib/common.sh"

[ $# = 1 ] || die "usage: tests/install/tarball.sh FOLDER"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT

(cd "$1" && sha256sum --check SHA256SUMS)
tar -xf "$1"/tidelog-*.tar.gz -C "$work" --strip-components=1
diff -r "$ROOT/docs" "$work/docs"
[[ "$(readelf --sections "$work/tidelog")" != *SYMTAB* ]] || die "The binary is not stripped."
TIDELOG_LOG_DIRS="$work/data" "$work/tidelog" config check "$work/tidelog.toml"
