"""Mounting with mount(8) and an fstab. The helper is put into /sbin inside a mount namespace, so the host is unchanged."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from keelfs.client.session.tls import ClientTlsFiles
from keelfs.config import own_certificates
from keelfs.config.mounted import log_path
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.stores.fake_store import FakeStore

pytestmark = pytest.mark.needs("fuse")

SCRIPT = """
set -e
mount --bind "$1/sbin" "$(realpath /sbin)"
process=$(mount --fstab "$1/fstab" --verbose "$1/boot" 2>&1 | grep -oP '(?<=process )[0-9]+')
mount --fstab "$1/fstab" --all  # mounts nothing twice: the source is as fstab has it, and not in its canonical form
echo from fstab > "$1/boot/file"
mount --fstab "$1/fstab" --options remount,ro "$1/boot"
touch "$1/boot/file" && exit 98
mkdir "$1/bound" && mount --bind "$1/boot" "$1/bound" && umount -r "$1/bound" && rmdir "$1/bound"
umount "$1/boot"
grep -qs . /proc/$process/cmdline && exit 97  # at a shutdown, it would be killed while it stores the last files
rmdir "$1/boot" && mkdir "$1/boot"  # it is no longer immutable
mount --types keelfs --options ro,cache_siez=1 "$2" "$1/boot" && exit 99
echo "exit code $?"
"""


@pytest.mark.full
def test_a_volume_is_mounted_from_fstab_without_an_environment(cluster: Cluster, home: Path) -> None:
    for name in ("sbin", "boot"):
        (home / name).mkdir()
    keelfs("client", "install-mount-helper", "--dir", home / "sbin", "--force")  # root might not own the checkout
    (home / "env").write_text("KEELFS_LOG_FORMAT=json\n")
    (home / "env").chmod(0o600)
    files = own_certificates.remembered([cluster.address])
    assert isinstance(files, ClientTlsFiles)
    tls = f"tls_ca={files.ca},tls_cert={files.cert},tls_key={files.key}"
    options = (
        f"_netdev,nofail,x-systemd.automount,default_permissions,attr_timeout=0.5,cache_size=0,{tls},credentials={home}/env"
    )
    (home / "fstab").write_text(f"{cluster.url}/ {home}/boot keelfs {options} 0 0\n")
    command = ["unshare", "--mount", "--propagation", "private", "sh", "-c", SCRIPT, "sh", home, cluster.url]
    process = subprocess.run(command, env={"PATH": os.defpath}, capture_output=True, text=True, timeout=120, check=False)
    assert process.returncode == 0, process.stderr
    assert "there is no mount option 'cache_siez'" in process.stderr
    assert process.stdout.endswith("exit code 1\n")
    assert (cluster.mountpoint / "file").read_text() == "from fstab\n"


@pytest.mark.full
def test_fsync_works_while_the_keys_in_the_credentials_file_are_rotated(cluster: Cluster, home: Path) -> None:
    def write_keys(key: str) -> dict[str, str]:
        variables = {"AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": f"hush-{key}"}
        path.write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
        return variables

    (path := home / "keys.env").touch(0o600)
    (mountpoint := home / "rotated").mkdir()
    url, accepted = cluster.url_of("rotated"), "first"
    with FakeStore().running() as store:
        store.fault = lambda call: f"={accepted}/" in call.headers["Authorization"] or call.refuse(403, "InvalidAccessKeyId")
        keelfs("format", url, "--store", f"s3://bucket?endpoint={store.endpoint}", env=os.environ | write_keys(accepted))
        options = f"credentials={path},cache_size=0,store_timeout=20s,log_level=debug,allow_root"
        subprocess.run([Path(sys.executable).with_name("mount.keelfs"), url, mountpoint, "-o", options], check=True)
        try:
            for accepted in ("first", "second", "third"):
                write_keys(accepted)
                store.seen.clear()
                with (mountpoint / accepted).open("wb", buffering=0) as file:
                    file.write(os.urandom(1 << 20))
                    os.fsync(file.fileno())
                assert any(method == "PUT" and f"={accepted}/" in fields["authorization"] for method, *_, fields in store.seen)
            assert "hush" not in log_path(mountpoint).read_text()
            for directory, is_open in ((cluster.mountpoint, True), (mountpoint, False)):  # because of allow_root
                assert (subprocess.run(["ls", directory], user=65534, check=False).returncode == 0) == is_open
        finally:
            keelfs("umount", mountpoint, check=False)
