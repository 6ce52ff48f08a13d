"""A policy archives files of a real mount, and a user without keys brings them back."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from keelfs.base.exit_codes import ExitCode
from tests.kit.real.cluster import Cluster, answer
from tests.kit.real.user_commands import keelfs_as
from tests.kit.real.users import User
from tests.kit.stores.object_servers import CREDENTIALS
from tests.kit.stores.strict_s3 import StrictS3, place
from tests.kit.waiting import wait_for

DATA = random.Random(1).randbytes(2 << 20)
USER = User(1234, 1234, ())


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_move_archive_and_recall(home: Path, monkeypatch: pytest.MonkeyPatch, nodes: int) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    with StrictS3().running() as s3, Cluster(home, nodes, store=place(s3)) as site:
        (old := site.start_mounted() / "old").mkdir()
        for name in ("cool", "frozen", "frozen-private"):
            (old / name).write_bytes(DATA)
        os.chmod(old / "frozen-private", 0o600)
        site.unmount("mnt")
        site.mount("fresh", "-o", "allow_other")
        old = home / "fresh/old"

        site.keelfs("policy", "set", old, "move=STANDARD_IA unmodified=0s; move=GLACIER unmodified=0s name=frozen*", "--yes")
        print(site.keelfs("policy", "run", old).stdout)
        assert list(s3.bucket.classes().values()) == ["STANDARD_IA", "GLACIER", "GLACIER"]
        assert (old / "cool").read_bytes() == DATA
        with pytest.raises(OSError, match="No medium"):
            (old / "frozen").read_bytes()
        assert "GLACIER: 2.0 MiB, archived" in keelfs_as(USER, "file", "info", old / "frozen").stdout

        site.keelfs("volume", "dump", site.url, home / "dump")
        site.keelfs("volume", "load", home / "dump", site.url_of("copy"))
        assert answer(site, "file", "info", "old/frozen", "--url", site.url_of("copy"))["classes"][0]["state"] == "archived"

        site.keelfs("snapshot", "create", old, "s")
        keelfs_as(USER, "file", "recall", old / ".snapshots/s/frozen", "--no-wait")
        wait_for(lambda: s3.bucket.restores, "the restore")
        if nodes > 1:
            site.kill(site.leader())
        s3.bucket.finish_restores()
        done = keelfs_as(USER, "file", "recall", old, check=False)
        assert done.returncode == ExitCode.DENIED, done.stderr
        assert "skipped 1 file" in done.stderr
        assert list(s3.bucket.classes().values()) == ["STANDARD", "STANDARD", "GLACIER"]
        assert (old / "frozen").read_bytes() == DATA
        print(done.stderr, site.keelfs("policy", "run", old).stdout, site.keelfs("policy", "show", old).stdout)
