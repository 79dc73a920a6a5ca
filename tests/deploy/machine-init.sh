#!/usr/bin/env bash
# The first process of the throw-away machine. See machine.sh.
set -euo pipefail
work=$1 state=$2 checkout=$3 cases=$4
top=$state/top
read_only() { mkdir -p "$2" && mount --bind "$1" "$2" && mount -o remount,bind,ro "$2"; }

mount -t overlay overlay -o "lowerdir=$work/root,upperdir=$state/upper,workdir=$state/scratch" "$top"
cd "$top"
mkdir -p lab old
mount --bind "$state/lab" lab
read_only "$work" downloads
read_only "$checkout" src
read_only "$cases" cases
mount -t tmpfs tmpfs run

# Only the settings of the new network namespace stay writable.
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys

mount -t sysfs -o ro sysfs sys
if [ "$(wc -l <"$state/cgroups")" = 1 ]; then
    mount -t cgroup2 cgroup2 sys/fs/cgroup
else
    mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
    while read -r controllers _; do
        [ "$controllers" != v2 ] || continue
        mkdir "sys/fs/cgroup/${controllers#name=}"
        mount -t cgroup -o "${controllers/name=/none,name=}" cgroup "sys/fs/cgroup/${controllers#name=}"
    done <"$state/cgroups"
fi
while read -r _ folder; do echo $$ >"$folder/shell/cgroup.procs"; done <"$state/cgroups"

mount -t tmpfs -o mode=755 tmpfs dev
for device in null zero full random urandom tty; do cp -a "/dev/$device" dev/; done
ln -s null dev/kmsg # the kubelet opens it
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
mount -t tmpfs tmpfs dev/shm
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
ln -s fd/0 dev/stdin && ln -s fd/1 dev/stdout && ln -s fd/2 dev/stderr

hostname lab
ip link set lo up
rm -f etc/resolv.conf
echo 'nameserver 127.0.0.1' >etc/resolv.conf
echo '127.0.0.1 localhost lab' >etc/hosts
echo 0123456789abcdef0123456789abcdef >etc/machine-id

pivot_root . old
hash -r
export PATH=/usr/sbin:/usr/bin
umount --lazy /old
mount --make-rshared /
touch /lab/up
exec tini -- sleep 4h
