"""The three steps that replace a CA, and what they mean for connections between nodes."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.tls.ca_rotation import add_ca, drop_ca, reissue
from keelfs.tls.certificates import CertificateError, describe, describe_all, make_ca, make_client
from keelfs.tls.contexts import Contexts, TlsFiles
from tests.kit.waiting import until
from tests.unit.raft.peer_nodes import Node, certificates, on_both_loops, start_cluster


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_ca_rotation_steps_are_ordered_idempotent_and_keep_other_cas(tmp_path: Path) -> None:
    other, ours = make_ca(tmp_path / "other"), tmp_path / "ours"
    certificates(ours, "n1")
    (ours / "ca.crt").write_bytes(other.read_bytes() + (ours / "ca.crt").read_bytes())
    for _ in range(2):
        with pytest.raises(CertificateError, match="certs add-ca"):
            reissue(ours)
        new = add_ca(ours)
        assert (ours / "ca.new.key").stat().st_mode & 0o777 == 0o600
        with pytest.raises(CertificateError, match="certs reissue"):
            drop_ca(ours)
        assert add_ca(ours) == new
        assert reissue(ours) == [ours / "admin.crt", ours / "n1.crt"]
        before = contents(ours)
        assert (add_ca(ours), reissue(ours), contents(ours)) == (new, [], before)
        assert drop_ca(ours) not in (None, new)
        assert drop_ca(ours) is None
        assert [ca.name for ca in describe_all(ours / "ca.crt")] == [describe(other).name, new]


@contextlib.contextmanager
def interrupted(after: int) -> Iterator[Iterator[int]]:
    """Simulate Ctrl-C after call number `after` (from 0) of `os.link` or `os.replace`. Yields the call counter."""
    count = itertools.count()

    def failing(real: Any) -> Any:
        def call(*arguments: Any) -> None:
            real(*arguments)
            if next(count) == after:
                raise KeyboardInterrupt

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("link", "replace"):
            patch.setattr(os, name, failing(getattr(os, name)))
        yield count


@pytest.mark.full
def test_repeating_an_interrupted_ca_rotation_step_completes_it(tmp_path: Path) -> None:
    for after in itertools.count():
        directory = tmp_path / str(after)
        certificates(directory)
        before = contents(directory)
        with interrupted(after) as count:
            for step in (add_ca, reissue, drop_ca):
                with contextlib.suppress(KeyboardInterrupt):
                    step(directory)
                step(directory)
                standing = Contexts(TlsFiles.of(directory, "admin")).status()
        assert standing.ca_names == (standing.own.ca,)
        assert contents(directory).keys() == before.keys()
        assert not contents(directory).items() & before.items()
        if next(count) <= after:
            break
    assert after > 5


def test_a_certificate_is_accepted_until_it_expires(tmp_path: Path) -> None:
    make_ca(tmp_path)
    make_client(tmp_path, "ann", days=1)
    now_s = time.time()
    contexts = Contexts(TlsFiles.of(tmp_path, "ann"), clock=lambda: now_s)
    assert contexts.accepts(contexts.status().own)
    now_s += 86400
    assert not contexts.accepts(contexts.status().own)


@pytest.mark.full
@on_both_loops
async def test_dropping_a_ca_disconnects_the_nodes_that_still_use_its_certificates(tmp_path: Path) -> None:
    ours = tmp_path / "ours"
    certificates(ours, "n1", "n2", "n3")
    add_ca(ours)
    thief = Node("n2", TlsFiles.of(shutil.copytree(ours, tmp_path / "stolen"), "n2"))
    a, b = (Node(name, TlsFiles.of(ours, name)) for name in ("n1", "n3"))
    await start_cluster(a, thief, b)
    reissue(ours)
    drop_ca(ours)
    await until(lambda: thief.is_connected() and a.is_connected("n3") and b.is_connected("n1"))


def test_a_ca_whose_key_is_lost_can_be_rotated_from_the_public_certificates(tmp_path: Path) -> None:
    other, lost, recovered = make_ca(tmp_path / "other"), tmp_path / "lost", tmp_path / "found"
    certificates(lost, "n1")
    recovered.mkdir()
    (recovered / "ca.crt").write_bytes(other.read_bytes() + (lost / "ca.crt").read_bytes())
    with pytest.raises(CertificateError, match="add-ca --key-lost"):
        add_ca(recovered)
    with pytest.raises(CertificateError, match=r"Put the NAME\.crt of each node"):
        add_ca(recovered, is_key_lost=True)
    for name in ("n1.crt", "admin.crt"):
        shutil.copy(lost / name, recovered)
    new = add_ca(recovered, is_key_lost=True)
    assert add_ca(recovered, is_key_lost=True) == new
    node = Contexts(TlsFiles(str(recovered / "ca.crt"), str(lost / "n1.crt"), str(lost / "n1.key")))
    assert reissue(recovered) == [recovered / "admin.crt", recovered / "n1.crt"]
    assert add_ca(recovered, is_key_lost=True) == new
    assert node.accepts(Contexts(TlsFiles.of(recovered, "admin")).status().own)
    assert describe(recovered / "n1.crt").hosts == describe(lost / "n1.crt").hosts
    assert drop_ca(recovered) == describe(lost / "ca.crt").name
    assert [ca.name for ca in describe_all(recovered / "ca.crt")] == [describe(other).name, new]
