"""Mounts with a holder, and ways to kill their workers."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import mmap
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from keelfs.config.mounted import MountRecord
from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.records import RECORDS_FILE
from keelfs.fuseclient.takeover.slots import DamagedRecords, Slots
from keelfs.fuseclient.takeover.status import HolderState, HolderStatus, read_status
from tests.kit.outcomes import errno_of
from tests.kit.real import mortal
from tests.kit.real.cluster import Cluster
from tests.kit.real.pod_traits import Trait
from tests.kit.waiting import wait_for


def children(pid: int) -> list[int]:
    """The child processes, without zombies."""
    pids = []
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        with contextlib.suppress(OSError):
            if Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()[0] != "Z":
                pids.append(int(child))
    return pids


class Held:
    """A mount at home/NAME, whose state directory is home/NAME.state."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name = cluster, name
        self.path, self.state = cluster.home / name, cluster.home / f"{name}.state"
        self.exit_code = 0  # the exit code that `end` expects

    @property
    def status(self) -> HolderStatus:
        return read_status(self.state) or HolderStatus()

    @property
    def holder(self) -> int:
        pid = MountRecord(self.path).pid()
        assert pid, "the holder is gone or INVISIBLE"
        return pid

    def wait_until_serving(self, takeovers: int = 0) -> None:
        """Wait until a worker is serving and at least `takeovers` takeovers have happened."""
        wait_for(
            lambda: (status := self.status).state is HolderState.SERVING and status.takeovers >= takeovers, "a worker to serve"
        )

    def waits_for_lock(self) -> bool:
        # The worker is writing to this file, so a read can find damaged records.
        with contextlib.suppress(DamagedRecords), contextlib.closing(Slots(self.state / RECORDS_FILE)) as slots:
            record_kinds = {record.kind for record in slots.load()}
            return kinds.WAIT in record_kinds and kinds.CHANGE not in record_kinds
        return False

    def kill_worker(self) -> None:
        for pid in children(self.holder):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def crash(self) -> None:
        """Kill the worker, and wait for the next."""
        with self.pause():
            pass

    @contextlib.contextmanager
    def pause(self) -> Iterator[None]:
        """Kill the worker, and delay its successor until the `with` block ends. Then wait until the successor is serving."""
        self.wait_until_serving()
        holder, takeovers = self.holder, self.status.takeovers
        os.kill(holder, signal.SIGSTOP)
        try:
            self.kill_worker()
            wait_for(lambda: not children(holder), "the worker to die")
            yield
        finally:
            os.kill(holder, signal.SIGCONT)
        self.wait_until_serving(takeovers + 1)

    def end(self) -> None:
        """Unmount cleanly. The holder may be another process than the one that the cluster has started."""
        self.wait_until_serving()
        self.cluster.unmount(self.name, self.exit_code)
        wait_for(lambda: self.status.state is HolderState.ENDED, "the holder to end")  # `keelfs umount` waits for the worker
        assert "Traceback" not in self.cluster.log(self.name), self.cluster.log(self.name)[-4000:]


class Mortal(Held):
    """A mount whose workers die at chosen steps; see mortal.py."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster, name)
        self.file = cluster.home / f"{name}.counters"
        self.file.write_bytes(bytes(16))
        with self.file.open("r+b") as file:
            self._counters = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def die_after(self, steps: int, again: int = 0) -> None:
        """Make the worker die after `steps` steps and, unless `again` is 0, its successor after `again` steps."""
        self._counters[0], self._counters[1] = steps, again

    def cancel_deaths(self) -> bool:
        """Cancel the scheduled deaths. Returns whether a worker has died since `die_after`."""
        has_died = not self._counters[0]
        self._counters[1] = self._counters[0] = 0
        return has_died


@contextlib.contextmanager
def mounted(mount: Held, *options: object, url: str = "", traits: Trait | None = None) -> Iterator[None]:
    cluster = mount.cluster
    cluster.mount_prefix = (sys.executable, "-P", mortal.__file__, str(mount.file)) if isinstance(mount, Mortal) else ()
    try:
        cluster.mount(mount.name, "--state-dir", mount.state, *options, url=url, traits=traits)
    finally:
        cluster.mount_prefix = ()
    try:
        yield
    except BaseException:
        sys.stderr.write(cluster.log(mount.name)[-6000:])
        subprocess.run(["umount", "-f", mount.path], check=False, capture_output=True)  # releases the test's own threads
        raise
    mount.end()


def require_clean(cluster: Cluster) -> None:
    """Assert that fsck finds nothing wrong with the metadata, or with the objects that it refers to."""
    fsck = cluster.keelfs("fsck", "--deep", "--json", cluster.url, check=False)
    assert fsck.returncode == 0, json.dumps(json.loads(fsck.stdout or "{}"), indent=1) + fsck.stderr


def attach(cluster: Cluster, below: str = "", *options: object) -> str:
    """Create a volume in Raft group 2, attach it at a directory with the same name, and return that name."""
    name = f"v{os.urandom(4).hex()}"  # not a counter: modules that import this one get a second copy of it
    cluster.keelfs("format", cluster.url_of(name), "--store", f"{cluster.store}{name}", "--group", 2, *options)
    cluster.keelfs("volume", "attach", name, f"{cluster.url}/{Path(below, name)}")
    return name


def is_locked(path: Path) -> bool:
    with path.open() as file:
        return errno_of(fcntl.flock, file, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN
