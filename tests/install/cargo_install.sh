#!/usr/bin/env bash
# Runs the README's `cargo install` commands, and the quickstart with each installed binary. The
# checkout stands in for the git URL, so that command installs what is committed.
#
# usage: tests/install/cargo_install.sh
#
# The builds share the target folder. TIDELOG_TEST_PROFILE=release builds as the README does; the
# default, dev, is much faster.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../../scripts/lib.sh"
cd "$ROOT"

prefix="$(mktemp -d)"
trap 'rm -rf "$prefix"' EXIT
tidelog="$prefix/bin/tidelog"
commit="$(git rev-parse HEAD)"

mapfile -t commands < <(sed -n '/^cargo install /{s/ *#.*//;p}' README.md)
[ ${#commands[@]} = 2 ] || die "Expected two cargo install commands in the README."

for command in "${commands[@]}"; do
    say "$command"
    read -r -a words <<<"$command"
    for index in "${!words[@]}"; do
        [ "${words[index]}" != --git ] || words[index + 1]="file://$ROOT"
    done
    "${words[@]}" --root "$prefix" --target-dir "$TARGET" \
        --profile "${TIDELOG_TEST_PROFILE:-dev}"
    version="$("$tidelog" --version)"
    [[ "$version" = "tidelog "*" (${commit:0:7})" ]] || die "$version is not of the commit $commit"
    TIDELOG_BIN="$tidelog" scripts/quickstart
    cargo uninstall --root "$prefix" tidelog-server
done
