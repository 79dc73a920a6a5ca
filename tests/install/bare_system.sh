#!/usr/bin/env bash
# Installs a release in a new Debian without Rust or a network: with the installer, the wheel and the
# package. Each must lead to a record that is read back, the first two within a minute. Run it as root.
#
# usage: tests/install/bare_system.sh FOLDER      (where scripts/release has written)
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "$0")/../../scripts/lib/common.sh"

[ $# = 1 ] || die "usage: tests/install/bare_system.sh FOLDER"
SECONDS_MAX=60
NOBODY=65534

main() {
    have mmdebstrap || apt_install mmdebstrap
    root="$(mktemp -d)"
    trap 'rm -rf "$root"' EXIT
    unshare --mount mmdebstrap --quiet --mode=root --variant=apt --dpkgopt=force-unsafe-io \
        --include=adduser,iproute2,python3-venv bookworm "$root"
    chmod 755 "$root"
    echo '127.0.0.1 localhost' >"$root/etc/hosts"
    install -D -m 0644 -t "$root/files" "$1"/*
    install -d -o "$NOBODY" "$root/srv/user"
    write_record_check
    if inside 0 'command -v cargo || command -v rustc || command -v cc'; then
        die "The new system has a compiler."
    fi

    check_damaged_download
    within_a_minute installer 'sh /files/install.sh /files && read-back ~/.local/bin/tidelog'
    within_a_minute wheel "python3 -m venv venv &&
        venv/bin/pip install -q --no-index /files/tidelog-*_$(uname -m).whl && read-back venv/bin/tidelog"
    say "the package"
    inside 0 "apt-get install -y -qq /files/tidelog_*_$(dpkg --print-architecture).deb"
    inside "$NOBODY" 'read-back /usr/bin/tidelog'
}

# inside USER_ID LINE: runs a shell line in the new system, which has only a loopback interface.
inside() {
    # shellcheck disable=SC2016
    unshare --mount --net --pid --kill-child --mount-proc="$root/proc" sh -c '
        mount --rbind /dev "$0/dev" && chroot "$0" ip link set lo up &&
        exec chroot --userspec="$1:$1" "$0" env -i -C /srv/user HOME=/srv/user \
            PATH=/usr/local/bin:/usr/sbin:/usr/bin bash -c "$2"' "$root" "$1" "$2"
}

write_record_check() {
    install /dev/stdin "$root/usr/local/bin/read-back" <<'END'
#!/bin/bash
set -eu
"$1" serve --data-dir "$(mktemp -d)" >/dev/null 2>&1 &
"$1" status --wait 1min >/dev/null
echo hello | "$1" produce greetings --create
test "$("$1" consume greetings)" = hello
END
}

within_a_minute() {
    local began=$SECONDS
    say "the $1"
    inside "$NOBODY" "$2"
    echo "The $1 led to a record in $((SECONDS - began)) s."
    [ $((SECONDS - began)) -lt $SECONDS_MAX ] || die "That is too slow."
}

check_damaged_download() {
    local tarball output
    say "a damaged download"
    cp -R "$root/files" "$root/damaged"
    for tarball in "$root"/damaged/*.tar.gz; do truncate --size=-1 "$tarball"; done
    if output="$(inside "$NOBODY" 'sh /damaged/install.sh /damaged' 2>&1)"; then
        die "The installer took a damaged tarball."
    fi
    [[ "$output" = *"is damaged"* ]] || die "The installer said: $output"
    output="$(find "$root/srv/user" "$root/tmp" -mindepth 1)"
    [ -z "$output" ] || die "The installer left: $output"
}

main "$1"
