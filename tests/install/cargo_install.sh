#!/usr/bin/env bash
# Runs the README's `cargo install` commands, and the quickstart with each installed binary. The
# checkout stands in for the git URL, so that command installs what is committed.
#
# usage: tests/install/cargo_install.sh
#
# The first command builds a release, and must stay within the README's limits. It compiles
# everything, or it would measure no compiler. The second builds unoptimised, in the target folder.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "$0")/../../scripts/lib/common.sh"
cd "$ROOT"
unset MALLOC_CONF # as in a user's shell

PROCESS_MB_MAX=2500
FILE_MB_MAX=70

prefix="$(mktemp -d)"
trap 'rm -rf "$prefix"' EXIT
tidelog="$prefix/bin/tidelog"
commit="$(git rev-parse HEAD)"

mapfile -t commands < <(sed -n '/^cargo install /{s/ *#.*//;p}' README.md)
[ ${#commands[@]} = 2 ] || die "Expected two cargo install commands in the README."

# Runs a command, and writes the peak memory of its largest process to a file, in MB.
measure_memory() {
    python3 -c 'import pathlib, resource, subprocess, sys
subprocess.run(sys.argv[2:], check=True)
kib = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
pathlib.Path(sys.argv[1]).write_text(str(kib * 1024 // 10**6))' "$@"
}

profile=release target="$prefix/target"
for command in "${commands[@]}"; do
    say "$command"
    read -r -a words <<<"$command"
    for index in "${!words[@]}"; do
        [ "${words[index]}" != --git ] || words[index + 1]="file://$ROOT"
    done
    measure_memory "$prefix/peak" "${words[@]}" --root "$prefix" --target-dir "$target" \
        --profile "$profile"
    if [ "$profile" = release ]; then
        process_mb="$(cat "$prefix/peak")" file_mb=$(($(stat -c %s "$tidelog") / 10 ** 6))
        echo "the largest process took $process_mb MB, and the file has $file_mb MB"
        [ "$process_mb" -le $PROCESS_MB_MAX ] || die "A process may take $PROCESS_MB_MAX MB."
        [ "$file_mb" -le $FILE_MB_MAX ] || die "The file may have $FILE_MB_MAX MB."
    fi
    profile=dev target="$TARGET"
    version="$("$tidelog" --version)"
    [[ "$version" = "tidelog "*" (${commit:0:7})" ]] || die "$version is not of the commit $commit"
    TIDELOG_BIN="$tidelog" scripts/quickstart
    cargo uninstall --root "$prefix" tidelog-server
done
