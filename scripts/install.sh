#!/bin/sh
# Installs the tidelog binary from the files of a release. It needs no root.
set -eu

usage() {
    cat <<'END'
usage: sh install.sh SOURCE [DIRECTORY]

SOURCE     The folder with SHA256SUMS and the tarballs, or its http:// or https:// address.
DIRECTORY  Receives the binary. The default is ~/.local/bin.
END
}

main() {
    case "$#:${1:-}" in
    1:-h | 1:--help)
        usage
        exit 0
        ;;
    1:[!-]* | 2:[!-]*) ;;
    *) die "$(usage)" ;;
    esac
    source="${1%/}"
    directory="${2:-${HOME:?Name a directory, or set HOME.}/.local/bin}"
    case "$directory" in
    -*) die "$(usage)" ;;
    /*) ;;
    *) directory="$PWD/$directory" ;;
    esac
    find_architecture
    have sha256sum || die "sha256sum is missing."

    work="" download="" staged="" first_created=""
    trap clean_up EXIT
    trap 'exit 129' HUP
    trap 'exit 130' INT
    trap 'exit 143' TERM
    work="$(mktemp -d)"

    fetch SHA256SUMS
    choose_tarball
    fetch "$tarball"
    verify_tarball
    install_binary
    report
}

find_architecture() {
    [ "$(uname -s)" = Linux ] || die "Tidelog runs only on Linux. Use its container image here."
    case "$(uname -m)" in
    x86_64 | amd64) cpu=x86_64 ;;
    aarch64 | arm64) cpu=aarch64 ;;
    *) die "Tidelog runs on x86-64 and arm64, but this machine is $(uname -m)." ;;
    esac
}

# fetch NAME: copies a file of the source into $work.
fetch() {
    # A shell delays its traps until a command in the foreground ends, but it interrupts `wait`.
    copy_from_source "$1" >"$work/$1" &
    download=$!
    status=0
    wait "$download" || status=$?
    download=""
    [ "$status" = 0 ] || die "Could not get $source/$1. Nothing was installed."
}

# Replaces its subshell by the program that copies, so that `clean_up` can end that program.
copy_from_source() {
    case "$source" in
    https://*) redirects="=https" ;;
    http://*) redirects="=http,https" ;;
    *) exec cat -- "$source/$1" ;;
    esac
    # Versions contain a plus sign, which S3 would read as a space.
    url="$source/$(printf %s "$1" | sed 's/+/%2B/g')"
    if have curl; then
        exec curl --fail --silent --show-error --location --proto-redir "$redirects" \
            --connect-timeout 60 --speed-limit 1 --speed-time 60 "$url"
    fi
    have wget || die "An address needs curl or wget."
    exec wget -q -T 60 -t 1 -O - "$url"
}

# Sets `tarball` and `expected_sum` from the one line of SHA256SUMS for this architecture.
choose_tarball() {
    pattern="^[0-9a-f]{64}  tidelog-[0-9A-Za-z.+-]+-linux-$cpu\\.tar\\.gz\$"
    line="$(grep -E "$pattern" "$work/SHA256SUMS")" ||
        die "$source/SHA256SUMS lists no tarball for $cpu."
    [ "$(grep -cE "$pattern" "$work/SHA256SUMS")" = 1 ] ||
        die "$source/SHA256SUMS lists several tarballs for $cpu. Give each release its own folder."
    expected_sum="${line%% *}"
    tarball="${line##* }"
}

verify_tarball() {
    actual_sum="$(sha256sum <"$work/$tarball")"
    [ "${actual_sum%% *}" = "$expected_sum" ] ||
        die "$tarball is damaged: its checksum differs from SHA256SUMS. Nothing was installed."
}

# Only a rename changes the installed binary, so a failure keeps the old one, and a running node
# is not disturbed.
install_binary() {
    [ ! -d "$directory/tidelog" ] || die "$directory/tidelog is a directory."
    create_directory
    staged="$(mktemp "$directory/.tidelog.XXXXXX")" || die "Could not write to $directory."
    tar -xzOf - "${tarball%.tar.gz}/tidelog" <"$work/$tarball" >"$staged" ||
        die "Could not unpack $tarball into $directory. Nothing was installed."
    chmod 755 "$staged"
    version="$("$staged" --version)" ||
        die "The binary doesn't run here; it may need a newer glibc, or a directory without noexec. Nothing was installed."
    mv -f "$staged" "$directory/tidelog"
    staged="" first_created=""
}

# Sets `first_created` to the outermost directory that didn't exist.
create_directory() {
    parent="$directory"
    while [ ! -e "$parent" ]; do
        first_created="$parent"
        parent="$(dirname "$parent")"
    done
    mkdir -p "$directory" || die "Could not create $directory."
}

report() {
    printf 'Installed %s as %s\n' "$version" "$directory/tidelog"
    found="$(command -v tidelog)" || found=""
    if [ -z "$found" ]; then
        printf 'Add %s to your PATH.\n' "$directory"
    elif [ "$(realpath "$found")" != "$(realpath "$directory/tidelog")" ]; then
        printf 'Your PATH finds %s instead. Put %s before it.\n' "$found" "$directory"
    fi
}

clean_up() {
    trap '' HUP INT TERM
    if [ -n "$download" ]; then
        kill "$download" 2>/dev/null || true
        wait "$download" 2>/dev/null || true
    fi
    if [ -n "$work" ]; then rm -rf "$work"; fi
    if [ -n "$staged" ]; then rm -f "$staged"; fi
    if [ -n "$first_created" ]; then remove_created_directories; fi
}

# rmdir spares a directory into which another program has written meanwhile.
remove_created_directories() {
    parent="$directory"
    while :; do
        rmdir "$parent" 2>/dev/null || true
        [ "$parent" != "$first_created" ] || return 0
        parent="$(dirname "$parent")"
    done
}

have() { command -v "$1" >/dev/null 2>&1; }

die() {
    printf '%s\n' "$1" >&2
    exit 1
}

# This is the last line, so a shell that has read only a part of this file runs nothing.
main "$@"
