#!/usr/bin/env bash
# Runs scripts/release, and checks its files. Run it as root, in a clone without changes.
#
# usage: tests/install/release_files.sh FOLDER      (new or empty)
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "$0")/../../scripts/lib/common.sh"

[ $# = 1 ] || die "usage: tests/install/release_files.sh FOLDER"
folder="$(realpath -m "$1")"
cd "$ROOT"
PATH="$PATH:$TOOLS/bin:$TOOLS/release-tools/bin"

main() {
    local printed
    printed="$(scripts/release "$folder")"
    [ "$printed" = "$(realpath "$folder"/*)" ] || die "scripts/release printed: $printed"
    check_names
    check_sums
    helm template tidelog "$folder"/tidelog-*.tgz --set image.repository=tidelog >/dev/null
    if scripts/release "$folder" 2>/dev/null; then die "A second release went into the folder."; fi
    python3 -B tests/install/wheel_and_installer.py "$folder"
    tests/install/bare_system.sh "$folder"
    tests/install/oldest_glibc.sh "$folder" x86_64
    tests/install/oldest_glibc.sh "$folder" aarch64
}

# Each binary's file must name this commit. A wheel drops leading zeros from a number.
check_names() {
    local commit pattern files=("$folder"/*)
    commit="$(git rev-parse HEAD | cut -c 1-7 | sed 's/^0*//')"
    for pattern in SHA256SUMS install.sh 'tidelog-*.tgz' \
        "tidelog-*$commit-linux-"{x86_64,aarch64}.tar.gz \
        "tidelog-*$commit-py3-none-*_"{x86_64,aarch64}.whl \
        "tidelog_*${commit}_"{amd64,arm64}.deb; do
        compgen -G "$folder/$pattern" >/dev/null || die "No file is named $pattern."
    done
    [ ${#files[@]} = 9 ] || die "The folder has further files:" "${files[@]}"
}

check_sums() {
    (cd "$folder" && sha256sum --check --strict SHA256SUMS)
    [ "$(wc -l <"$folder/SHA256SUMS")" = 8 ] || die "SHA256SUMS doesn't list every file."
}

main
