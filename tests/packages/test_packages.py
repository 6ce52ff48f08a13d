"""The .deb and the .rpm on clean machines with systemd. `make packages` builds them, and runs this."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from keelfs import __version__
from tests.kit.examples.blocks import blocks_of
from tests.kit.examples.reader import follow
from tests.kit.waiting import wait_for

DIST: Final = os.environ.get("KEELFS_TEST_PACKAGES", "")
pytestmark = [pytest.mark.deployment, pytest.mark.timeout(1800), pytest.mark.skipif(not DIST, reason="run `make packages`")]

_HOSTS: Final = Path(__file__).with_name("hosts")
_CHECK: Final = Path(__file__).with_name("check-installation")
_ON_BOTH_DEBIANS: Final = pytest.mark.parametrize("hosts", ["SUITE=bookworm", "SUITE=trixie"], indirect=True)
#: Ansible needs Python and python3-apt on its hosts.
_WITH_TOOLS: Final = pytest.mark.parametrize("hosts", ["EXTRA=ansible-core,python3-apt,rpm"], indirect=True, ids=["with tools"])
_CODE: Final = "lib/python3*/site-packages/keelfs"
_NODES: Final = ("n1", "n2", "n3")
_PRELUDE: Final = """
exec 2>&1; set -e -o pipefail; export LANG=C.UTF-8
soon() { SECONDS=0; until "$@"; do [ $SECONDS -lt 120 ] || return; sleep 0.5; done; }
fails() { ! "$@"; }
"""
_INSTALL: Final = "apt-get install -y ./keelfs_*.deb"
_PLAY: Final = "ansible-playbook -i inventory.yml /usr/share/keelfs/ansible/keelfs.yml"
_NEXT: Final = "99.0.0"
_MAKE_NEXT: Final = f"""
dpkg-deb -R keelfs_*.deb next
sed -i 's/^Version: .*/Version: {_NEXT}/' next/DEBIAN/control
sed -i 's/^__version__ = .*/__version__ = "{_NEXT}"/' next/usr/lib/keelfs/packaged/{_CODE}/__init__.py
rm next/usr/lib/keelfs/packaged/{_CODE}/__pycache__/__init__.*
dpkg-deb -Zzstd -z1 -b next keelfs.deb
rm -r next
"""
#: A write load that holds one file open throughout, and exits at the first error.
_LOAD: Final = """
mkdir /mnt/team/load && cd /mnt/team/load && exec 3>sums
until [ -e /root/enough ]; do
    name=$((++count))
    head -c 100000 /dev/urandom | tee $name | sha256sum | sed "s/-/$name/" >&3
    sync $name
    sleep 0.2
done
exec 3>&-
touch /root/finished
"""


@dataclass(frozen=True)
class Hosts:
    """The machines of the script `hosts`."""

    directory: Path

    def attempt(self, host: str, script: str) -> subprocess.CompletedProcess[str]:
        command = [_HOSTS, "ssh", self.directory, host, _PRELUDE + script]
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=900, check=False)

    def run(self, host: str, script: str) -> str:
        process = self.attempt(host, "trap 'echo failed: $BASH_COMMAND' ERR\n" + script)
        assert process.returncode == 0, process.stdout[-6000:] + process.stderr + self.attempt(host, "journalctl -n 30").stdout
        return process.stdout

    def follow(self, page: str) -> None:
        placeholders = {"https://s3.example.org": "http://s3.example.org"}
        follow(blocks_of(page, "hosts"), lambda script: self.attempt("desk", script).stdout, placeholders)

    def reboot(self, host: str, first: str = "") -> None:
        self.attempt(host, f"touch /run/old-boot\n{first}\nsystemctl reboot")
        wait_for(lambda: self.attempt(host, "test ! -e /run/old-boot").returncode == 0, f"the reboot of {host}", 240, every_s=1)


def package(suffix: str) -> Path:
    """Return the newest package of a kind."""
    return max(Path(DIST).glob(f"keelfs*{suffix}"), key=os.path.getmtime)


@pytest.fixture
def hosts(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Hosts]:
    """Four machines with both packages in /root. The parameter is a variable for the script `hosts`."""
    directory = tmp_path / "hosts"
    try:
        subprocess.run(["env", request.param, _HOSTS, "up", directory, package(".deb"), package(".rpm"), _CHECK], check=True)
        yield Hosts(directory)
    finally:
        subprocess.run([_HOSTS, "down", directory], check=True)


def test_lintian_finds_no_error() -> None:
    subprocess.run(["lintian", "--fail-on=error", package(".deb")], check=True)


@pytest.mark.parametrize("suffix", [".deb", ".rpm"])
def test_only_root_can_change_the_packaged_files(suffix: str) -> None:
    rpm_format = "[%{FILEMODES:perms} %{FILEUSERNAME}/%{FILEGROUPNAME} %{FILENAMES}\n]"
    command = ["dpkg-deb", "--contents"] if suffix == ".deb" else ["rpm", "--queryformat", rpm_format, "-qp"]
    lines = subprocess.check_output([*command, package(suffix)], text=True).splitlines()
    assert lines
    # The mode of a symbolic link has no effect.
    assert [line for line in lines if not re.match(r"(l.{9}|.{5}-..-.) root/root ", line)] == []


@_ON_BOTH_DEBIANS
def test_the_deb_needs_no_python_and_trusts_the_hosts_certificate_authorities(hosts: Hosts) -> None:
    hosts.run("desk", f'{_INSTALL}; fails command -v python3; ./{_CHECK.name}; test -z "$(dpkg --verify keelfs)"')


@_WITH_TOOLS
def test_rpm_installs_upgrades_and_removes_the_rpm(hosts: Hosts) -> None:
    """The machine is a Debian, so this tests the files and the scripts, but not the names of the dependencies."""
    assert "digests OK" in hosts.run("desk", "rpm --checksig *.rpm")
    assert all(line.startswith("keelfs") for line in hosts.run("desk", "rpm -qp --provides *.rpm").splitlines())
    hosts.run("desk", "echo 'PRUNEFS=\"nfs\"' >/etc/updatedb.conf; rpm -i --nodeps *.rpm; grep fuse.keelfs /etc/updatedb.conf")
    hosts.run("desk", f"id keelfs; ./{_CHECK.name}; rpm --verify --nodeps keelfs; keelfs up -d keel mnt")

    library = "/usr/lib/keelfs/bin/python -Ic 'import json; print(json.__file__)'"
    old_library = hosts.run("desk", library)
    for _ in range(2):  # the second upgrade would remove an unused release
        assert "keep the old release" in hosts.run("desk", "rpm --reinstall --nodeps *.rpm")
    assert hosts.run("desk", library) != old_library
    hosts.run("desk", f"echo data >mnt/file; sync mnt/file; test -s {old_library}")

    assert "Unmount these first" in hosts.run("desk", "fails rpm -e keelfs; keelfs --version")
    hosts.run("desk", "keelfs down keel; touch /etc/keelfs/ca.key; rpm -e keelfs")
    hosts.run("desk", "test ! -e /usr/lib/keelfs; test -e /etc/keelfs/ca.key; fails grep keelfs /etc/updatedb.conf")


@_ON_BOTH_DEBIANS
@pytest.mark.examples(page="docs/guides/three-nodes.md")
@pytest.mark.examples(page="docs/guides/mount-at-boot.md")
@pytest.mark.examples(page="docs/guides/add-users.md")
@pytest.mark.examples(page="docs/guides/quotas.md")
@pytest.mark.examples(page="docs/guides/two-sites.md")
def test_a_cluster_set_up_by_the_guides_survives_reboots_and_package_removal(hosts: Hosts) -> None:
    for host in (*_NODES, "desk"):
        hosts.run(host, _INSTALL)
    assert "--cache-size" in hosts.run("desk", "man keelfs mount")
    tab = ". /usr/share/bash-completion/completions/keelfs; COMP_WORDS=(keelfs moun) COMP_CWORD=1; _keelfs_completion keelfs"
    assert hosts.run("desk", f"{tab}; echo $COMPREPLY") == "mount\n"
    hosts.follow("docs/guides/three-nodes.md")
    hosts.follow("docs/guides/mount-at-boot.md")
    hosts.follow("docs/guides/add-users.md")
    hosts.follow("docs/guides/quotas.md")
    hosts.follow("docs/guides/two-sites.md")
    hosts.run("desk", "test -s /usr/share/doc/keelfs/docs/operations/recover.md")
    assert hosts.run("n1", "ps -o user= $(systemctl show -P MainPID keelfs-meta@n1)") == "keelfs\n"

    intact = "soon mountpoint /mnt/team; for n in $(seq 100); do seq ${n}00 | cmp - /mnt/team/$n; done"
    hosts.reboot("desk", first="for n in $(seq 100); do seq ${n}00 >/mnt/team/$n; done")
    hosts.run("desk", intact)
    assert "Unmount these first" in hosts.run("desk", "fails dpkg --remove keelfs; keelfs --version")

    for node in _NODES:
        hosts.run(node, "apt-get remove -y keelfs; fails pgrep -u keelfs; test ! -e /usr/lib/keelfs")
    hosts.reboot("desk")  # neither the shutdown nor the boot may hang without the servers
    hosts.run("desk", "soon systemctl is-active multi-user.target; fails touch /mnt/team/early")
    for node in _NODES:
        hosts.run(node, f"apt-get purge -y keelfs; {_INSTALL}; systemctl enable keelfs-meta@{node}")
        hosts.reboot(node)
    hosts.run("desk", f"{intact}; soon keelfs status --check 10.0.0.1")
    hosts.run("desk", "keelfs client install-mount-helper; umount /mnt/team; apt-get purge -y keelfs")


@_WITH_TOOLS
@pytest.mark.examples(page="docs/guides/ansible.md")
def test_the_playbook_sets_up_a_cluster_and_upgrades_it_under_load(hosts: Hosts) -> None:
    hosts.run("desk", _INSTALL)
    hosts.follow("docs/guides/ansible.md")
    assert re.findall(r"changed=(\d+)", hosts.run("desk", f"{_PLAY} -e 'keelfs_secrets=~/secrets'")) == ["0"] * 4
    assert "this cluster's CA" in hosts.run("desk", f"fails {_PLAY} -e keelfs_secrets=/root/other")
    other_volume = shlex.quote("{keelfs_mounts: [{volume: other, path: /mnt/team}]}")
    assert '"stderr": "/mnt/team has another' in hosts.run("desk", f"fails {_PLAY} -e {other_volume}")
    assert hosts.run("n2", "find /etc /run /root -name admin.key -o -name ca.key") == ""
    hosts.run("desk", "ls secrets/recovery/*.key; test -z \"$(journalctl -qg 'AWS_SECRET_ACCESS_KE[Y]')\"")

    admin = "export KEELFS_CONFIG=secrets/keelfs.toml; keelfs"
    hosts.run("desk", f"{_MAKE_NEXT}\necho {shlex.quote(_LOAD)} >load; systemd-run bash -eo pipefail /root/load")
    old = Path(hosts.run("n1", "realpath /usr/lib/keelfs/bin/python")).parents[1]
    hosts.run("n1", "scp desk:keelfs.deb .; dpkg -i keelfs.deb; dpkg-reconfigure keelfs")
    assert __version__ in hosts.run("n1", f"cat {old}/{_CODE}/__init__.py")
    assert _NEXT not in hosts.run("desk", f"{admin} status 10.0.0.1")
    hosts.run("desk", _PLAY)
    assert len(re.findall(rf"(?m)^n\d .* {_NEXT}", hosts.run("desk", f"{admin} status 10.0.0.1"))) == 3
    for host in ("desk", "n1"):
        assert f"keelfs {_NEXT} serves" in hosts.run(host, "keelfs client upgrade /mnt/team")
    hosts.run("desk", f"{admin} cluster finalize 10.0.0.1; touch enough; soon test -e finished")
    hosts.run("n1", f"dpkg-reconfigure keelfs; test ! -e {old}")
    hosts.reboot("n1", first="echo last >/mnt/team/last")
    hosts.run("n1", "soon mountpoint /mnt/team; cd /mnt/team/load; sha256sum --quiet -c sums; grep last ../last")

    # After losing its data, the first server of the inventory must not create a second cluster.
    hosts.run("n1", "systemctl stop keelfs-meta@n1; rm -r /var/lib/keelfs/n1")
    hosts.run("desk", f"{admin} grant revoke mount-n1 10.0.0.2")
    hosts.run("desk", f"{admin} cluster remove n1 10.0.0.2; {_PLAY} --limit n1")
    assert "mount-n1" not in hosts.run("desk", f"{admin} grant list 10.0.0.2"), "the playbook has undone a revocation"
    assert "3 of 3 voters" in hosts.run("desk", f"{admin} status --check 10.0.0.1")

    # The same holds if its node has another name than in the inventory, as in a cluster that was set up by hand.
    renamed = "sed '/ n[23]:/d; / n1:$/d; s/ n1: {/ one: {ansible_host: n1, /' -i inventory.yml; rm secrets/cluster-exists"
    hosts.attempt("desk", f"{renamed}; {_PLAY} --limit one")
    hosts.run("n1", "test -e /etc/keelfs/one.crt; test ! -e /var/lib/keelfs/one/node.json")
