#!/usr/bin/env bash
# Lints, installs, uses, upgrades and purges the Debian package. Run it as root.
#
# usage: tests/install/debian_package.sh PACKAGE [OLD_PACKAGE]
#
# OLD_PACKAGE has its unit in /lib, as those of 0.6.0 and earlier do. The default is a stand-in.
#
# It has its own mounts, ports and processes, and overlays take every change of the system's files.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "$0")/../../scripts/lib/common.sh"

[[ $# = [12] ]] || die "usage: tests/install/debian_package.sh PACKAGE [OLD_PACKAGE]"
if [ $$ != 1 ]; then
    exec unshare --mount --net --pid --kill-child --mount-proc "$0" "$@"
fi

UNIT=/usr/lib/systemd/system/tidelog.service
SETTINGS=/etc/tidelog/tidelog.toml
# The package, the quickstart and the output of the commands.
WORK=/run/test

main() {
    isolate "$@"
    check_lintian
    check_installation
    check_start_as_root
    check_quickstart
    check_unit
    check_upgrade
    check_start_as_root
    check_purge
    check_move_of_unit
}

isolate() {
    # This also hides the sockets of a systemd that runs on this machine.
    mount -t tmpfs -o mode=0755 tmpfs /run
    local dir
    for dir in /etc /usr /var; do
        mkdir -p "/run/overlay$dir"/{upper,work}
        mount -t overlay overlay "$dir" \
            -o "lowerdir=$dir,upperdir=/run/overlay$dir/upper,workdir=/run/overlay$dir/work"
    done
    if [ ! -L /lib ] || [ -e "$SETTINGS" ] || [ -e /var/lib/tidelog ]; then
        die "This test needs a system with a merged /usr, and without Tidelog's package or data."
    fi
    ip link set lo up
    install -D "$1" "$WORK/tidelog.deb"
    if [ $# = 2 ]; then install "$2" "$WORK/old.deb"; fi
    install -D -t "$WORK/scripts" "$ROOT/scripts/quickstart"
    install -D -t "$WORK/scripts/lib" "$ROOT/scripts/lib/common.sh"
    install -d -m 1777 "$WORK/tmp"
    cd "$WORK"
    export PATH=/usr/sbin:/usr/bin TMPDIR="$WORK/tmp"
    unset "${!TIDELOG_@}" "${!KAFKA_@}"
}

AS_TIDELOG=(setpriv --reuid tidelog --regid tidelog --init-groups --no-new-privs)

# expect WHAT EXPECTED FOUND
expect() { [ "$2" = "$3" ] || die "$1: expected \"$2\", found \"$3\""; }

check_lintian() {
    say "running lintian"
    # The project has no e-mail address, so the maintainer's is root@localhost.
    lintian --no-cfg --allow-root --fail-on error,warning \
        --suppress-tags bogus-mail-host,bogus-mail-host-in-debian-changelog,root-in-contact tidelog.deb
    # Debian 12's lintian accepts these directories, which are links into /usr.
    expect "files outside /usr and /etc" "" \
        "$(dpkg-deb --fsys-tarfile tidelog.deb | tar -t | grep -Ev '^\./($|usr/|etc/)')"
}

check_installation() {
    say "installing"
    # Container images tell dpkg to leave out documentation.
    dpkg --path-include='/usr/share/doc/*' --install tidelog.deb
    [ -s /usr/share/doc/tidelog/docs/operations/runbooks.md ] || die "The manual is missing."
    expect "the settings" "root:tidelog 640" "$(stat -c '%U:%G %a' "$SETTINGS")"
    expect "the data directory" "tidelog:tidelog 750" "$(stat -c '%U:%G %a' /var/lib/tidelog)"
    expect "symbol tables" 0 "$(readelf --sections /usr/bin/tidelog | grep -c SYMTAB)"
    bash -c '. /usr/share/bash-completion/completions/tidelog && complete -p tidelog'
}

check_quickstart() {
    TIDELOG_BIN=/usr/bin/tidelog "${AS_TIDELOG[@]}" scripts/quickstart
}

check_unit() {
    say "checking the unit, and running its command"
    # It exits with 0 for a key or a value that it ignores.
    expect "systemd-analyze verify" "" "$(systemd-analyze verify "$UNIT" 2>&1)"
    expect "the copier's unit" "" "$(systemd-analyze verify "${UNIT%.service}-copy-back@old.service" 2>&1)"
    start_node
    echo kept | tidelog produce greetings --create
}

start_node() {
    local command
    read -r -a command < <(sed -n 's/^ExecStart=//p' "$UNIT")
    "${AS_TIDELOG[@]}" "${command[@]}" >node.log 2>&1 &
    node=$!
    until grep -qs '^  consume ' node.log; do
        kill -0 "$node" || die "The node did not start:" "$(cat node.log)"
        sleep 0.1
    done
}

stop_node() {
    kill "$node"
    wait "$node" || die "The node did not stop cleanly:" "$(cat node.log)"
    rm node.log
}

check_upgrade() {
    say "installing again, over changed settings and a running node"
    echo '"num.partitions" = 3' >>"$SETTINGS"
    dpkg --install tidelog.deb
    expect "the changed settings" '"num.partitions" = 3' "$(tail -n 1 "$SETTINGS")"
    expect "the record" kept "$(tidelog consume greetings)"
    stop_node
}

check_start_as_root() {
    say "starting as root"
    local status=0
    timeout 20 tidelog serve --config "$SETTINGS" 2>root.log || status=$?
    expect "the exit code" 1 "$status"
    grep -q "sudo -u 'tidelog'" root.log || die "The error names no remedy:" "$(cat root.log)"
    expect "root's files" "" "$(find /var/lib/tidelog -user root)"
}

check_purge() {
    say "purging, and installing again"
    dpkg --purge tidelog | tee purge.log
    grep -q 'records in /var/lib/tidelog were kept' purge.log || die "The purge said nothing."
    if [ -e /usr/bin/tidelog ] || [ -e /etc/tidelog ]; then die "The purge left files."; fi
    dpkg --install tidelog.deb
    start_node
    expect "the record" kept "$(tidelog consume greetings)"
    stop_node
}

# Both paths name one file, so dpkg must not delete the new unit when it removes the old one.
check_move_of_unit() {
    say "upgrading from a package with its unit in /lib"
    [ -e old.deb ] || build_old_package
    dpkg --purge tidelog
    dpkg --install old.deb
    systemctl enable tidelog
    dpkg --install tidelog.deb
    expect "the unit" "$(tidelog generate systemd)" "$(cat "$UNIT")"
    expect "the unit's state" enabled "$(systemctl is-enabled tidelog)"
    cmp "$UNIT" /etc/systemd/system/multi-user.target.wants/tidelog.service
    dpkg --purge tidelog
    expect "units and links after a purge" "" "$(find /etc/systemd /usr/lib/systemd -name 'tidelog*')"
}

build_old_package() {
    install -D -m 0644 -t old/lib/systemd/system "$UNIT"
    echo '# The old unit.' >>old/lib/systemd/system/tidelog.service
    install -d old/DEBIAN
    dpkg-deb --field tidelog.deb | sed 's/^Version: .*/Version: 0.6.0/' >old/DEBIAN/control
    dpkg-deb --build old old.deb
}

main "$@"
