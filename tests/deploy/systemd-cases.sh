#!/usr/bin/env bash
# The cases of systemd.sh. They run in the throw-away machine, and send commands to the guest.
# `check` calls the functions, which shellcheck takes for unreachable.
# shellcheck disable=SC2317
# shellcheck source=tests/deploy/inside.sh
. /cases/inside.sh
# shellcheck source=tests/deploy/guest.sh
. /cases/guest.sh

SETTINGS=/etc/tidelog/tidelog.toml
property() { guest systemctl show tidelog --value --property "$1"; }
is_ready() { guest curl --fail --silent 127.0.0.1:9644/readyz; }
journal() { guest journalctl --unit tidelog --output cat --lines "$1"; }
restart() { { guest systemctl restart tidelog && within 120 is_ready; } || { journal 5; false; }; }
write_one() { guest "echo kept | kcat -b 127.0.0.1:9092 -P -t ${1:-kept} -X message.timeout.ms=60000"; }
read_one() { prints '^kept$' guest "timeout 60 kcat -b 127.0.0.1:9092 -C -t kept -e -q"; }
setting() { guest "echo '\"$1\" = \"$2\"' >>$SETTINGS"; }
unset_setting() { guest "sed -i '/^\"$1\"/d' $SETTINGS"; }
drop_in() {
    printf %b "$2" | guest "install -D -m 0644 /dev/stdin /etc/systemd/system/tidelog.service.d/$1.conf && systemctl daemon-reload"
}
install_package() { guest "DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends $*"; }
restart_guest() {
    local before
    before=$(guest cat /proc/sys/kernel/random/boot_id)
    guest systemctl reboot
    is_new() { [ "$(guest cat /proc/sys/kernel/random/boot_id || echo "$before")" != "$before" ]; }
    within 900 is_new
}

machine() {
    make_disks
    check "the guest boots" boot
}

package() {
    guest 'cat >/tmp/tidelog.deb' </lab/packages/tidelog_*.deb
    check "apt installs the package" install_package /tmp/tidelog.deb
    check "it doesn't start the node" prints '^inactive' property ActiveState
    first() { guest systemctl enable --now tidelog && is_ready && write_one && read_one; }
    check "enable --now returns once it serves" first
    check "systemctl status shows its state" prints ready property StatusText
    check "the log has no warning" eval '! journal 100 | grep -v "ext4 without a journal" | grep -E "WARN|ERROR"'
    check "Raft's threads may raise their priority" prints 'nice priority +30' guest "cat /proc/$(property MainPID)/limits"
    killed() { guest "kill -KILL $(property MainPID)" && sleep 5 && within 120 is_ready && read_one; }
    check "systemd restarts it after SIGKILL" killed
    invalid() {
        setting num.partitons 3
        guest systemctl restart tidelog
        sleep 12
        local state
        state=$(property ActiveState)
        unset_setting num.partitons
        prints num.partitons journal 12 && [ "$state" = failed ] && restart
    }
    check "invalid settings leave it failed, with the reason" invalid
    sized() { drop_in memory '[Service]\nMemoryMax=256M\n' && restart && prints '256 MiB|268435456' journal 30; }
    check "MemoryMax=256M sizes the budgets" sized
    # Like the decoder, this process is in the unit's cgroup and asks to be killed first.
    out_of_memory() {
        local before cgroup=/sys/fs/cgroup/system.slice/tidelog.service
        before=$(property MainPID)
        guest "echo \$\$ >$cgroup/cgroup.procs && echo 1000 >/proc/self/oom_score_adj && exec tail /dev/zero"
        within 60 prints 'killed by the OOM killer' journal 5 && read_one &&
            [ "$(property ActiveState) $(property MainPID)" = "active $before" ]
    }
    check "the node goes on when the kernel kills another process of the unit" out_of_memory
}

folders() {
    guest 'mkdir -p /mnt/second && echo "/dev/vdb /mnt/second ext4 nofail,x-systemd.device-timeout=0 0 0" >>/etc/fstab && systemctl daemon-reload &&
        mount /mnt/second && chown tidelog: /mnt/second && install -d -o tidelog -g tidelog /srv/store'
    # Without ReadWritePaths=, the sandbox makes a folder read-only.
    refused() {
        setting "$1" "$2"
        guest systemctl restart tidelog
        within 20 prints "${2#file://}.*ReadWritePaths" journal 20
        local status=$?
        unset_setting "$1"
        return "$status"
    }
    check "wal.dir outside the sandbox: the error names the remedy" refused wal.dir /mnt/second/wal
    check "a store outside the sandbox: the error names the remedy" refused remote.storage.url file:///srv/store
    allowed() {
        drop_in folders '[Unit]\nRequiresMountsFor=/mnt/second\n[Service]\nReadWritePaths=/mnt/second /srv/store\n'
        restart && setting wal.dir /mnt/second/wal && setting remote.storage.url file:///srv/store &&
            restart && read_one && guest ls /mnt/second/wal
    }
    check "both work with the manual's drop-in" allowed
    tiered() {
        guest tidelog topic create cold --config remote.storage.enable=true --config segment.ms=1000 &&
            write_one cold && sleep 3 && write_one cold && within 180 prints . guest find /srv/store -type f -size +0
    }
    check "a tiered topic reaches the store" tiered
    rebooted() { restart_guest && within 300 is_ready && read_one; }
    check "it returns after a reboot, with its records" rebooted
}

lifetime() {
    upgrade() {
        local before
        dpkg-deb --raw-extract /lab/packages/tidelog_*.deb /lab/newer && sed -i 's/^Version: .*/&+1/' /lab/newer/DEBIAN/control &&
            dpkg-deb -Znone --build /lab/newer /lab/newer.deb && guest 'cat >/tmp/newer.deb' </lab/newer.deb &&
            before=$(property MainPID) && guest dpkg --install /tmp/newer.deb && [ "$(property MainPID)" = "$before" ] &&
            read_one && restart && read_one
    }
    check "an upgrade leaves it running, and a restart takes the new binary" upgrade
    removed() { guest dpkg --remove tidelog && ! guest pgrep -x tidelog; }
    check "a removal stops it" removed
    purged() { guest "dpkg --purge tidelog && test ! -e $SETTINGS && test -n \"\$(ls /var/lib/tidelog)\""; }
    check "a purge deletes the settings and keeps the records" purged
    secure() {
        guest 'rm -rf /var/lib/tidelog /etc/systemd/system/tidelog.service.d && dpkg --install /tmp/newer.deb' &&
            guest "cd / && timeout -s INT 30 sudo -u tidelog tidelog serve --config $SETTINGS --secure; systemctl enable --now tidelog" &&
            guest tidelog status --command-config /var/lib/tidelog/security/client.properties
    }
    check "the manual's first start with --secure" secure
}

run_parts machine package folders lifetime
