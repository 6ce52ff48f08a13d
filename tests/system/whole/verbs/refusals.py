"""What must give an error instead of wrong bytes. The model has no such errors, so the files are outside the areas."""

from __future__ import annotations

import errno
import fcntl
import json
import os

from tests.kit.client.tampering import replace_object
from tests.kit.outcomes import errno_of
from tests.kit.real.sites import await_copy
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import Step
from tests.system.whole.world import MOUNTS


@verb(Kind.ALONE, weight=0.5)
def lock_sqlite_index(step: Step) -> None:
    step.log(name := f"db{step.number}-shm")
    here, there = (step.world.home / mount / name for mount in MOUNTS)
    with here.open("w+b") as first, there.open("rb") as second:
        for holder, other in ((first, second), (second, first)):
            fcntl.lockf(holder, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 128)
            assert errno_of(fcntl.lockf, other, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 128) == errno.EAGAIN
            fcntl.lockf(holder, fcntl.LOCK_UN)
    step.command("file", "remove", step.top / name, "--skip-trash")


@verb(Kind.ALONE, weight=0.5)
def read_replaced_object(step: Step) -> None:
    """Replace the object of a file's last block by a well-formed one, and read a part of it."""
    step.log(name := f"replaced{step.number}")
    cluster, last_bytes = step.world.cluster, 100_000 + step.number
    data = step.rng.randbytes((2 << 20) + last_bytes)  # too large for a pack
    others = cluster.objects(f"*_{last_bytes}")
    with (step.top / name).open("wb") as file:
        file.write(data)
        os.fsync(file)
    uuid = json.loads(step.command("volume", "show", cluster.url, "--json", is_logged=False))["settings"]["uuid"]
    await_copy(cluster, step.world.mirror)  # or it may find the damage, and rightly report it until its next scan
    former = {path: replace_object(path, uuid) for path in cluster.objects(f"*_{last_bytes}") - others}
    assert former
    with step.world.fresh_mount() as top, (top / name).open("rb", buffering=0) as file:
        assert errno_of(os.pread, file.fileno(), 10, len(data) - 20) == errno.EIO
        for path, contents in former.items():
            path.write_bytes(contents)
        assert file.read() == data
    step.command("file", "remove", step.top / name, "--skip-trash")
