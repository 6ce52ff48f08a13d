"""Mounts that a batch job starts: with the scheduler's signals, in a user namespace, and on a passed descriptor."""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.config.settings import settings
from keelfs.config.target import located
from keelfs.fuseclient.job import running
from tests.kit.real.cluster import Cluster, frozen, keelfs
from tests.kit.real.team import Team
from tests.kit.real.user_commands import keelfs_as
from tests.kit.real.users import User
from tests.kit.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.needs("fuse")
KEELFS = f"{sys.executable} -m keelfs"
WARNINGS = (signal.SIGXCPU, signal.SIGALRM, signal.SIGURG, signal.SIGRTMIN, signal.SIGRTMAX, signal.SIGTSTP, signal.SIGCONT)


def job_pids(home: Path) -> list[int]:
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"SLURM_JOB_ID={home}\0".encode() in (process / "environ").read_bytes():
                pids.append(int(process.name))
    return pids


def send_signals(pids: list[int], *numbers: int) -> None:
    for number in numbers:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


@contextlib.contextmanager
def job(cluster: Cluster, home: Path, script: str) -> Iterator[subprocess.Popen[bytes]]:
    (home / "m").mkdir()
    env = os.environ | {"SLURM_JOB_ID": str(home), "MOUNT": f"{KEELFS} mount {cluster.url} m --cache-dir cache"}
    with subprocess.Popen(["bash", "-c", script], cwd=home, env=env, stdin=subprocess.PIPE, start_new_session=True) as shell:
        try:
            yield shell
        finally:
            send_signals(job_pids(home), signal.SIGKILL)
            subprocess.run(["umount", "-l", home / "m"], check=False, capture_output=True)


@pytest.mark.parametrize(
    ("options", "stop_signal"),
    [("", signal.SIGTERM), pytest.param("--takeover -o async", signal.SIGQUIT, marks=pytest.mark.full)],
    ids=str,
)
def test_a_job_can_write_a_checkpoint_after_its_termination_signal(
    cluster: Cluster, home: Path, options: str, stop_signal: int
) -> None:
    script = f"$MOUNT -d {options}; trap '' TERM QUIT; : > ready; read; echo last > m/draft && mv m/draft m/{home.name}"
    with job(cluster, home, script) as shell:
        wait_for((home / "ready").exists, "the mount")
        mounts = [pid for pid in job_pids(home) if pid != shell.pid]
        assert {os.readlink(f"/proc/{pid}/cwd") for pid in mounts} == {"/"}
        send_signals(mounts, *WARNINGS)
        send_signals(job_pids(home), stop_signal)
        for number in range(20):
            (home / "m" / f"{home.name}.{number}").write_text("state")
        assert all(map(running, mounts))
        shell.communicate(b"\n", DEADLINE_S)
        wait_for(lambda: not job_pids(home), "the end of the mount")
        assert not os.listdir(home / "m")
    assert (cluster.mountpoint / home.name).read_text() == "last\n"


@pytest.mark.full
def test_closed_files_survive_the_sigkill_at_the_end_of_a_job(cluster: Cluster, home: Path) -> None:
    with job(cluster, home, "$MOUNT -d; : > ready; read"):
        wait_for((home / "ready").exists, "the mount")
        pids, leased = job_pids(home), home / "m/killed"
        leased.mkdir()
        for number in range(100):
            (leased / str(number)).write_bytes(b"x" * 9000)
        send_signals(pids, signal.SIGKILL)
    assert [path.read_bytes() for path in (cluster.mountpoint / "killed").iterdir()] == [b"x" * 9000] * 100


@pytest.mark.full
@pytest.mark.parametrize("options", ["", "--takeover"])
def test_a_job_can_stop_its_own_mount_and_wait_for_it(cluster: Cluster, home: Path, options: str) -> None:
    script = f"trap : TERM; sleep 999 & $MOUNT {options} & until mountpoint -q m && ls m; do sleep .1; done; kill $!; wait $!"
    with job(cluster, home, script) as shell:
        assert shell.wait(DEADLINE_S) == 0


@pytest.mark.full
def test_a_task_that_stops_its_mount_does_not_wait_for_srun(cluster: Cluster, home: Path) -> None:
    srun = "(trap : TERM; until [ -e ended ]; do sleep .1; done)"
    task = "($MOUNT & until mountpoint -q m && ls m; do sleep .1; done; kill $!; wait $! && : > ended)"
    with job(cluster, home, f"{srun} & {task}; wait") as shell:
        assert shell.wait(DEADLINE_S) == 0


@pytest.mark.full
@pytest.mark.parametrize("driver", ["kernel", "pyfuse3"])
def test_a_mount_still_stores_its_data_after_a_second_sigterm(cluster: Cluster, home: Path, driver: str) -> None:
    with job(cluster, home, f"exec $MOUNT --driver {driver} 2> log") as mount:
        wait_for((home / "m").is_mount, "the mount")
        fd = os.open(home / "m" / driver, os.O_WRONLY | os.O_CREAT)
        os.write(fd, b"x" * 300_000)
        with frozen(cluster.server.pid):
            mount.terminate()
            wait_for(lambda: "unmounted" in (home / "log").read_text(), "the unmount")
            mount.terminate()
            wait_for(lambda: mount.poll() or "is lost" in (home / "log").read_text(), "the wait for the server")
        with contextlib.suppress(OSError):
            os.close(fd)
        assert mount.wait(DEADLINE_S) == 0
    assert (cluster.mountpoint / driver).read_bytes() == b"x" * 300_000


@pytest.mark.full
def test_relative_paths_survive_an_upgrade(cluster: Cluster, home: Path) -> None:
    with job(cluster, home, f"$MOUNT -d --state-dir state && {KEELFS} client upgrade m && ls m && {KEELFS} umount m") as shell:
        assert shell.wait(DEADLINE_S) == 0


@pytest.mark.full
@pytest.mark.parametrize("kind", [b"fuse", b"fuse.keelfs"])  # as Apptainer and a sidecar mount it
def test_a_passed_descriptor_is_served_and_the_kernel_checks_permissions(cluster: Cluster, home: Path, kind: bytes) -> None:
    (cluster.mountpoint / "passed").write_text("secret")
    (cluster.mountpoint / "passed").chmod(0o640)
    (path := home / "m").mkdir()
    with open("/dev/fuse", "r+b", buffering=0) as device:
        mount_options = f"fd={(fd := device.fileno())},rootmode=40000,user_id=0,group_id=0,allow_other"
        assert not ctypes.CDLL(None).mount(b"fuse", bytes(path), kind, ctypes.c_ulong(6), mount_options.encode())
        mount = subprocess.Popen([*KEELFS.split(), "mount", cluster.url, f"/dev/fd/{fd}", "-f"], pass_fds=[fd])
    try:
        for group, expected in ((0, b"secret"), (33, b"")):
            read = subprocess.run(
                ["cat", "passed"], cwd=path, user=33, group=group, extra_groups=[], capture_output=True, check=False
            )
            assert read.stdout == expected
        (home / "outer").symlink_to(path)
        (path / "inner").symlink_to("passed")
        assert located(f"{home}/outer/inner") == path / "inner"  # commands follow no link in a volume
        (path / "inner").unlink()
        assert "passed" in keelfs_as(User(0, 0), "file", "summary", path).stdout
    finally:
        subprocess.run(["umount", "-l", path], check=True)
    assert mount.wait(DEADLINE_S) == 0


USERS = "--users 33 --groups 33"
AS_USER = """
mount -t tmpfs none dev && mknod -m 666 dev/fuse c 10 229 && mount --bind dev/fuse /dev/fuse
exec setpriv --reuid 33 --regid 33 --clear-groups unshare -Urm sh -ec "$0"
"""
IN_NAMESPACE = """
$KEELFS mount -d $URL m --token-file token --tls-ca ca.crt --cache-dir cache $OPTIONS
trap 'cd; $KEELFS umount m' EXIT
cd m; echo new > mine; chmod 600 mine; cp -p mine copy; chown 0:0 copy; mkdir d; ln -s ../mine d/link; echo more >> shared
cat d/link old; ls -ln | awk 'NR > 1 {print $3, $4}' | uniq
for attack in 'cat secret' 'echo x >> old' 'chmod 666 old' 'truncate -s 0 old' 'ls closed' 'touch closed/x'; do
    if sh -c "$attack"; then echo "$attack"; fi
done
"""


@pytest.mark.parametrize(
    ("terms", "options"),
    [
        (USERS, ""),
        *(
            pytest.param(*case, marks=pytest.mark.full)
            for case in (("", ""), (USERS, "--takeover"), (USERS, "--driver pyfuse3"))
        ),
    ],
)
@pytest.mark.rotating(3)
def test_a_mount_in_a_user_namespace_acts_as_its_user(cluster: Cluster, home: Path, terms: str, options: str) -> None:
    probe = f"cd {home} && unshare -Urm {sys.executable} -c 'import keelfs'"
    os.chown(home, 33, 33)
    if subprocess.run(["sh", "-c", probe], user=33, group=33, check=False).returncode:
        pytest.skip("a plain user cannot run this installation in a user namespace")
    team = Team(cluster, f"inside{len(terms + options)}", *terms.split())
    (team.whole / "closed").mkdir(mode=0o700)
    for name, mode in (("secret", 0o600), ("shared", 0o660)):
        (team.whole / name).write_text(name)
        (team.whole / name).chmod(mode)
        os.chown(team.whole / name, 34, 33)
    subprocess.run(["chown", "-R", "33", cluster.home / "objects"], check=True)
    shutil.copyfile(team.token, home / "token")
    shutil.copyfile(settings().tls_files([cluster.address]).ca, home / "ca.crt")
    for name in ("m", "dev"):
        (home / name).mkdir()
    env = {"PATH": os.environ["PATH"], "HOME": str(home), "XDG_RUNTIME_DIR": str(home), "KEELFS": KEELFS, "URL": team.url}
    command = ["unshare", "-m", "sh", "-c", AS_USER, IN_NAMESPACE]
    process = subprocess.run(command, cwd=home, env=env | {"OPTIONS": options}, capture_output=True, text=True, check=False)
    assert (process.returncode, process.stdout) == (0, "new\nold\n0 0\n"), process.stderr
    assert {(team.whole / name).lstat()[4:6] for name in ("mine", "copy", "d", "d/link")} == {(33, 33)}
    assert (team.whole / "shared").read_text() == "sharedmore\n"


@pytest.mark.full
def test_a_long_lived_token_stays_revoked_after_a_failover(home: Path) -> None:
    with Cluster(home, 3) as cluster:
        cluster.start_mounted()
        team = Team(cluster, "job")
        team.renew("--ttl", "30d")
        path = team.mount()
        cluster.kill(first := cluster.leader())
        (path / "before").write_text("state")
        assert "is revoked" in keelfs("token", "revoke", team.token, cluster.url).stderr
        wait_for(lambda: not os.access(path / "before", os.R_OK), "the end of the session")
        cluster.kill_mount("job")
        cluster.start_nodes([first])
        cluster.kill(cluster.leader())
        cluster.leader()
        assert "was revoked" in keelfs("mount", team.url, path, "--token-file", team.token, check=False).stderr


@pytest.mark.full
def test_a_token_stays_revoked_after_a_restore(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        for name in ("kept", "revoked"):
            keelfs("token", "create", cluster.url, "--out", home / name)
        keelfs("token", "revoke", home / "revoked", cluster.url)
        with cluster.admin() as client:
            store = client.backup_settings().store
            client.flush_backups()
        cluster.lose()
        cluster.keelfs("backup", "restore", store, "--data", cluster.data())
        cluster.server.start()
        keelfs("trash", "list", cluster.url, "--token-file", home / "kept")
        assert "was revoked" in keelfs("trash", "list", cluster.url, "--token-file", home / "revoked", check=False).stderr


@pytest.mark.full
def test_commands_that_restrict_access_warn_if_the_change_is_not_backed_up(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        keelfs("grant", "add", "team", cluster.url)
        keelfs("token", "create", cluster.url, "--out", home / "token")
        keelfs("volume", "key", "create", home / "key")
        with cluster.admin() as client:
            backups = Path(client.backup_settings().store.removeprefix("file://"), "_backups")
            client.flush_backups()
        backups.rename(home / "moved")
        backups.touch()  # so that every upload fails
        for command in (
            ("token", "revoke", home / "token", cluster.url),
            ("grant", "add", "team", cluster.url, "--mode", "read-only"),
            ("volume", "set", cluster.url, "--acl"),
            ("volume", "key", "enable", cluster.url, "--key-file", home / "key"),
        ):
            assert "not backed up yet" in keelfs(*command).stderr, command
