#!/usr/bin/env bash
# Runs the Debian package and its unit on Debian 12 under qemu. machine.sh says what it needs.
# shellcheck source=tests/deploy/machine.sh
. "$(dirname "$0")/machine.sh"
get_tools
[ -d "$WORK/guest" ] || {
    rm -rf "$WORK/guest.new"
    # shellcheck disable=SC2016 # the hook expands its own variable
    bootstrap --variant=minbase --dpkgopt='path-exclude=/usr/share/locale/*' \
        --include=systemd,systemd-sysv,udev,dbus,linux-image-cloud-amd64,tiny-initramfs,openssh-server,iproute2 \
        --include=sudo,curl,kcat,procps,adduser,ca-certificates,e2fsprogs,init-system-helpers \
        --chrooted-customize-hook='kernel=$(ls /lib/modules) &&
            mktirfs -o /boot/initrd.img-$kernel -m no -M no --include-modules=virtio_pci,virtio_blk $kernel' \
        bookworm "$WORK/guest.new"
    mv "$WORK/guest.new" "$WORK/guest"
}
build_package() { TIDELOG_BIN=$STATE/lab/bin/tidelog scripts/package "$STATE/lab/packages" >/dev/null; }
run_inside systemd-cases.sh build_package
