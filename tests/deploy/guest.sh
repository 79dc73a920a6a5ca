# shellcheck shell=bash
# Boots Debian 12 under qemu in the throw-away machine: a real kernel, systemd and cgroup v2.
# The guest has a second disk, /dev/vdb. It is reached by ssh, and can reach nothing itself.
guest() {
    ssh -F /dev/null -i /lab/key -p 2222 -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error \
        -o ControlMaster=auto -o ControlPath=/lab/ssh -o ControlPersist=1h -o ConnectTimeout=20 \
        -o ServerAliveInterval=10 root@127.0.0.1 "$@"
}

make_disks() {
    ssh-keygen -q -t ed25519 -N '' -f /lab/key
    cp -a /downloads/guest /lab/guest
    chroot /lab/guest sh -c 'mkdir -p ~root/.ssh && cat >~root/.ssh/authorized_keys' </lab/key.pub
    printf '[Match]\nName=en* eth*\n[Network]\nAddress=10.0.2.15/24\nLinkLocalAddressing=no\n' >/lab/guest/etc/systemd/network/lab.network
    chroot /lab/guest systemctl --quiet enable systemd-networkd
    echo guest >/lab/guest/etc/hostname
    echo '127.0.0.1 localhost guest' >/lab/guest/etc/hosts
    mke2fs -q -t ext4 -d /lab/guest /lab/root.img 4G && rm -rf /lab/guest
    mke2fs -q -t ext4 /lab/second.img 3G
}

boot() {
    setsid qemu-system-x86_64 -accel tcg -cpu max -m 1536 -smp 1 -display none -serial file:/lab/console.log \
        -kernel /downloads/guest/boot/vmlinuz-* -initrd /downloads/guest/boot/initrd.img-* \
        -append 'root=/dev/vda rw console=ttyS0 quiet mitigations=off' \
        -drive file=/lab/root.img,format=raw,if=virtio -drive file=/lab/second.img,format=raw,if=virtio \
        -nic user,model=virtio-net-pci,restrict=on,hostfwd=tcp:127.0.0.1:2222-:22 -device virtio-rng-pci \
        -pidfile /lab/qemu.pid </dev/null >/lab/qemu.log 2>&1 &
    within 600 guest true
}
