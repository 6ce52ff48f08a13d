"""A machine boots under a real systemd, with the shipped units and the guide's line in fstab, before its server is up."""

from __future__ import annotations

import re
import subprocess
import sysconfig
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.full,
    pytest.mark.needs("fuse", "cgroups", "systemd-nspawn", "plocate"),
]
ROOT = Path(__file__).resolve().parents[3]

#: The machine is an overlay on this one. The units cannot see /home and /tmp, so the code appears below /opt.
#: nspawn must read the console, or systemd blocks once the console's buffer is full.
HOST = """
cgroups=($(awk -v own=/keelfs.$SRANDOM '$3 == "cgroup2" || $4 ~ /name=systemd/ { print $2 own }' /proc/mounts))
mkdir ${cgroups[@]}
trap 'find ${cgroups[@]:?} -depth -type d -delete' EXIT
enter() { for one in ${cgroups[@]}; do mkdir $one/$step; echo 0 > $one/$step/cgroup.procs; done; exec "$@"; }
mount -t tmpfs none /run
mkdir /run/{upper,work,root}
mount -t overlay -o lowerdir=/,upperdir=/run/upper,workdir=/run/work none /run/root
cp ./* /run/root/root/
cd /run/root
rm -rf etc/systemd/system/* etc/fstab etc/keelfs var/lib/keelfs opt/keelfs
"$2"/python -m venv --without-pip opt/keelfs/.venv
printf '/opt/%s\\n' source libraries > "$(echo opt/keelfs/.venv/lib/*)"/site-packages/keelfs.pth
cp "$2"/{keelfs,mount.keelfs} opt/keelfs/.venv/bin/
sed -i '1c#!/opt/keelfs/.venv/bin/python' opt/keelfs/.venv/bin/*keelfs
ln -sf /opt/keelfs/.venv/bin/keelfs usr/bin/
cp "$1"/packaging/systemd/*.service root/check.service etc/systemd/system/
cp "$1"/packaging/systemd/keelfs.sysusers.conf usr/lib/sysusers.d/keelfs.conf
for step in install late again; do
    cp root/$step.sh root/step.sh
    (enter systemd-nspawn -q -D . --register=no --keep-unit --private-network --link-journal=no --console=read-only \
        --bind /dev/fuse --bind-ro "$1":/opt/source --bind-ro "$3":/opt/libraries --boot systemd.unit=check.service) >/dev/null
    cat root/step.log
    rm root/passed root/step.log
done
"""
CHECK = """
[Unit]
Wants=remote-fs.target
SuccessAction=poweroff
FailureAction=poweroff
[Service]
Type=oneshot
TimeoutStartSec=240
Environment=HOME=/root PATH=/opt/keelfs/.venv/bin:/usr/sbin:/usr/bin
WorkingDirectory=/root
StandardOutput=append:/root/step.log
ExecStart=/bin/bash -exc 'soon() { until "$$@"; do sleep 1; done; }; fails() { ! "$$@"; }; . step.sh; touch passed'
ExecStopPost=journalctl -b -n 30 -u keelfs* -u mnt-team.mount
"""
INSTALL = """
mkdir -p /etc/keelfs /mnt/{team,unit,hand}
systemd-sysusers
keelfs cluster certs make /etc/keelfs --nodes n1
keelfs cluster init --data /var/lib/keelfs/n1 --name n1 --listen 127.0.0.1:7420 --certs /etc/keelfs
chown -R keelfs: /var/lib/keelfs/n1 /etc/keelfs/n1.key && chmod 755 /etc/keelfs
systemctl start keelfs-meta@n1
umask 077
printf 'KEELFS_TLS_%s=/etc/keelfs/%s\n' CA ca.crt CERT admin.crt KEY admin.key > /etc/keelfs/team.env
env $(cat /etc/keelfs/team.env) keelfs format keel://127.0.0.1/team --store file:///srv/objects
printf '%s\n' VOLUME_URL=keel://127.0.0.1/team MOUNTPOINT=/mnt/unit OPTIONS=--takeover |
    cat - /etc/keelfs/team.env > /etc/keelfs/mount-unit.env
keelfs client install-mount-helper --force
cp fstab /etc/fstab
systemctl enable keelfs-mount@unit
"""
LATE = """
soon journalctl -qb -u mnt-team.mount -g 'trying again'
soon journalctl -qb -u keelfs-mount@unit -g 'Scheduled restart'
fails touch /mnt/team/early
fails touch /mnt/unit/early
systemctl start keelfs-meta@n1
soon systemctl is-active mnt-team.mount
soon systemctl is-active keelfs-mount@unit
echo one > /mnt/team/in-the-volume
systemctl reload keelfs-mount@unit
grep one /mnt/unit/in-the-volume

updatedb -U /mnt -o found
plocate -d found team
fails plocate -d found in-the-volume

for path in /mnt/team /mnt/unit; do
    fails mount -o remount,ro $path 3> $path/open
    mount -o remount,ro $path
    fails touch $path/new
    findmnt -no OPTIONS $path | grep ^ro,nosuid,nodev
    fails mount -o remount,sync $path
    mount -o remount,rw $path
    touch $path/new
done
ln -s new /mnt/team/link
mount -t keelfs -o ro,nosymfollow,nodiratime,lazytime,iversion,credentials=/etc/keelfs/team.env keel://127.0.0.1/team /mnt/hand
fails cat /mnt/hand/link
fails mount -o remount,rw /mnt/hand
umount /mnt/hand
rmdir /mnt/hand

for way in unit team; do
    mkdir /mnt/$way/last-$way
    for number in $(seq 100); do echo $number > /mnt/$way/last-$way/$number; done
done
systemctl stop keelfs-mount@unit mnt-team.mount
fails systemctl is-failed keelfs-mount@unit
"""
AGAIN = """
systemctl start keelfs-meta@n1
soon systemctl is-active mnt-team.mount
soon systemctl is-active keelfs-mount@unit
test "$(cat /mnt/team/last-*/* | wc -l)" = 200
systemctl stop keelfs-mount@unit mnt-team.mount
"""


@pytest.mark.timeout(900)
def test_a_machine_that_boots_before_its_server_gets_its_mounts(tmp_path: Path) -> None:
    (line,) = re.findall(r"echo '(.*)' >> /etc/fstab", (ROOT / "docs/guides/mount-at-boot.md").read_text())
    files = {"check.service": CHECK, "install.sh": INSTALL, "late.sh": LATE, "again.sh": AGAIN}
    for name, text in (files | {"fstab": line.replace("10.0.0.1,10.0.0.2,10.0.0.3", "127.0.0.1") + "\n"}).items():
        (tmp_path / name).write_text(text)
    command = ["unshare", "--mount", "--pid", "--kill-child", "--mount-proc", "bash", "-ec", HOST, "host"]
    command += [ROOT, sysconfig.get_path("scripts"), sysconfig.get_path("purelib")]
    process = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert process.returncode == 0, process.stdout[-12000:]
