#!/bin/bash
# boot.sh NAME FOLDER CGROUP DIRECTORY...: the first process of a machine, in new namespaces. It ends with its standard input.
# The machine's root is an overlay of the host's, so its changes stay in memory. Only its /var/log is kept, in FOLDER/log.
# All users can read each DIRECTORY of the host. CGROUP: the machine's part of the host's freezer hierarchy, or empty.
set -eu
umask 022
name=$1 folder=$2 cgroup=$3
shift 3

mkdir -p "$folder"/{disk,log}
mount -t tmpfs none "$folder/disk"
cd "$folder/disk"
mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work none root
cd root
for empty in dev run root home etc/keelfs etc/slurm var/lib/keelfs; do mount --mkdir -t tmpfs -o mode=755 none $empty; done
for empty in tmp dev/shm; do mount --mkdir -t tmpfs none $empty; done
mount -t proc none proc
mount -t sysfs -o ro none sys
mount --bind "$folder/log" var/log
cp -a /dev/{null,zero,random,urandom,tty,fuse,fd,stdin,stdout,stderr} dev
chmod 666 dev/fuse
for directory; do
  mount --mkdir --bind -o ro "$directory" ".$directory"
  while directory=${directory%/*} && [ "$directory" ]; do [ ! -w ".$directory" ] || chmod o+x ".$directory"; done
done
if [ "$cgroup" ]; then
  mount -t tmpfs -o mode=755 none sys/fs/cgroup
  mount --mkdir --bind "$cgroup" sys/fs/cgroup/freezer
fi
# Not chroot: the kernel would then refuse user namespaces.
pivot_root . mnt
umount --lazy /mnt

hostname "$name"
ip link set lo up
echo ready
read -r || true
