"""A directory becomes a node's data directory atomically, when a cluster is founded, restored or recovered."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.node import node_directory, node_settings
from keelfs.admin.node.node_settings import complete
from keelfs.base.errors import ClientError
from keelfs.metaserver.store import state_stream
from keelfs.metaserver.store.lmdb_store import LmdbStore
from keelfs.raft.image.file import ImageHeader, write
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_identity
from keelfs.raft.log.raft_log import RaftLog
from keelfs.raft.log.record import MEMBERSHIP, LogEntry
from keelfs.raft.membership import Membership, encode, initial
from keelfs.raft.offline import diverged
from keelfs.tls.certificates import make_ca, make_client, make_node
from keelfs.tls.contexts import TlsFiles

N1 = complete(name="n1", listen="127.0.0.1:7420")


def raft_log_of(directory: Path) -> RaftLog:
    identity = load_identity(RealDisk(), str(directory))
    assert identity is not None
    return RaftLog.open(directory, identity=identity, state_index=node_directory.state_index(directory))


def test_founding_turns_an_empty_directory_into_a_single_voter(tmp_path: Path) -> None:
    membership = node_directory.found_new_cluster(tmp_path / "d", N1)
    assert [(m.name, m.peer, m.voter) for m in membership.members] == [("n1", "127.0.0.1:7422", True)]
    assert node_directory.is_node(tmp_path / "d")
    assert node_settings.read(tmp_path / "d") == N1


def test_a_data_directory_cannot_be_used_to_create_a_second_cluster(tmp_path: Path) -> None:
    node_directory.found_new_cluster(tmp_path, N1)
    with pytest.raises(ClientError, match="belongs to a cluster's node already"):
        node_directory.found_new_cluster(tmp_path, complete(name="n2", listen="127.0.0.1:1000"))
    assert node_settings.read(tmp_path) == N1


def test_founding_is_refused_while_a_server_uses_the_directory(tmp_path: Path) -> None:
    disk = RealDisk()
    fd = disk.lock(str(tmp_path))
    try:
        with pytest.raises(ClientError, match="a server runs on"):
            node_directory.found_new_cluster(tmp_path, N1)
        assert node_settings.read(tmp_path) is None
    finally:
        disk.close(fd)
    node_directory.found_new_cluster(tmp_path, N1)


def test_founding_refuses_certificates_that_do_not_match_the_node(tmp_path: Path) -> None:
    make_ca(tmp_path)
    make_node(tmp_path, "n2", ["127.0.0.1"])
    make_client(tmp_path, "n1")
    bad_files = {
        "n2.crt is the certificate of node n2": TlsFiles.of(tmp_path, "n2"),
        "n1.crt is the certificate of client n1": TlsFiles.of(tmp_path, "n1"),
        "No such file": TlsFiles.of(tmp_path, "n3"),
        "n1.key: not the key of": TlsFiles(
            f"{tmp_path}/ca.crt", str(TlsFiles.of(tmp_path, "n2").cert), str(TlsFiles.of(tmp_path, "n1").key)
        ),
    }
    for pattern, files in bad_files.items():
        with pytest.raises(ClientError, match=pattern):
            node_directory.found_new_cluster(tmp_path / "d", complete(name="n1", listen="10.0.0.1:7420", tls=files))
    assert not (tmp_path / "d").exists()


def test_a_non_loopback_address_requires_certificates(tmp_path: Path) -> None:
    with pytest.raises(ClientError, match="reachable from other machines"):
        node_directory.found_new_cluster(tmp_path / "d", complete(name="n1", listen="10.0.0.1:7420"))
    assert not (tmp_path / "d").exists()


def test_undoing_a_join_leaves_the_node_directory_empty(tmp_path: Path) -> None:
    node_directory.join(tmp_path, N1, "11111111-1111-1111-1111-111111111111")
    assert node_directory.is_node(tmp_path)
    node_directory.undo_join(tmp_path)
    assert list(tmp_path.iterdir()) == []


# --- state images


PAIRS = [(b"Ia", b"1"), (b"Ib", b"2" * 1000)]
MEMBERS = initial(N1.member("00000000-0000-0000-0000-000000000001"))


@pytest.fixture
def image(tmp_path: Path) -> Path:
    """A file with two keys, as of index 7 of term 3."""
    path = tmp_path / "file.image"
    header = ImageHeader("11111111-1111-1111-1111-111111111111", 7, 3, MEMBERS, bytes(16), "test", 0)
    write(RealDisk(), str(path), header, state_stream.encode(PAIRS))
    return path


def state_of(directory: Path) -> tuple[int, list[tuple[bytes, bytes]]]:
    store = LmdbStore.open(directory / "state", create=False, readonly=True)
    try:
        return store.index, [(key, value) for key, value in store.full_scan() if key[0]]
    finally:
        store.close()


@pytest.mark.full
def test_an_image_is_restored_into_a_new_cluster(tmp_path: Path, image: Path) -> None:
    read_sizes: list[int] = []
    node_directory.restore(image, tmp_path / "d", N1, read_sizes.append)
    assert sum(read_sizes) > 1000
    assert state_of(tmp_path / "d") == (7, PAIRS)
    raft_log = raft_log_of(tmp_path / "d")
    assert (raft_log.last_index, raft_log.last_term) == (9, 4)  # skipped numbers, and the members
    assert raft_log.membership.voters == {"n1"}
    raft_log.close()
    identity = load_identity(RealDisk(), str(tmp_path / "d"))
    assert identity is not None
    assert identity.cluster_id != "11111111-1111-1111-1111-111111111111"
    assert not (tmp_path / "d" / node_directory.UNFINISHED_NAME).exists()


@pytest.mark.full
def test_restore_requires_an_empty_directory(tmp_path: Path, image: Path) -> None:
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "something").touch()
    with pytest.raises(ClientError, match="not empty"):
        node_directory.restore(image, tmp_path / "d", N1)
    assert [path.name for path in (tmp_path / "d").iterdir()] == ["something"]
    (tmp_path / "d" / "something").rename(tmp_path / "d" / "lost+found")  # the root of a file system
    node_directory.restore(image, tmp_path / "d", N1)
    with pytest.raises(ClientError, match="already"):
        node_directory.restore(image, tmp_path / "d", N1)


@pytest.mark.full
@pytest.mark.parametrize("offset", [10, 60, 700, -20])
def test_a_damaged_image_is_not_restored(tmp_path: Path, image: Path, offset: int) -> None:
    data = bytearray(image.read_bytes())
    intact = bytes(data)
    data[offset] ^= 1
    image.write_bytes(data)
    with pytest.raises(ClientError, match="damaged"):
        node_directory.restore(image, tmp_path / "d", N1)
    assert not node_directory.is_node(tmp_path / "d")
    image.write_bytes(intact)
    node_directory.restore(image, tmp_path / "d", N1)  # the same directory, with a good copy
    assert state_of(tmp_path / "d") == (7, PAIRS)


def test_a_truncated_image_is_not_restored(tmp_path: Path, image: Path) -> None:
    image.write_bytes(image.read_bytes()[:-40])
    with pytest.raises(ClientError, match="damaged"):
        node_directory.restore(image, tmp_path / "d", N1)
    assert not node_directory.is_node(tmp_path / "d")


@pytest.mark.full
def test_a_killed_restore_can_be_repeated(tmp_path: Path, image: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Killed(BaseException):
        pass

    def killed(*_: object, **__: object) -> Any:
        raise Killed

    for advance in (killed, lambda size: None):  # while it writes the state, then before it writes the log
        monkeypatch.setattr(node_directory, "found_cluster", killed)
        with pytest.raises(Killed):
            node_directory.restore(image, tmp_path / "d", N1, advance=advance)
        assert (tmp_path / "d" / node_directory.UNFINISHED_NAME).exists()
        assert not node_directory.is_node(tmp_path / "d")
    monkeypatch.undo()
    node_directory.restore(image, tmp_path / "d", N1)
    assert state_of(tmp_path / "d") == (7, PAIRS)


def test_restoring_a_missing_image_creates_no_files(tmp_path: Path) -> None:
    with pytest.raises(ClientError, match="no such file"):
        node_directory.restore(tmp_path / "missing", tmp_path / "d", N1)
    assert list(tmp_path.iterdir()) == []


# --- recovery from one surviving node


def create_survivor(directory: Path, entries: int) -> None:
    """Create the directory of node n2 in a cluster of three that has lost its majority."""
    node_directory.join(directory, complete(name="n2", listen="127.0.0.1:200"), "11111111-1111-1111-1111-111111111111")
    identity = load_identity(RealDisk(), str(directory))
    assert identity is not None
    raft_log = raft_log_of(directory)
    own = complete(name="n2", listen="127.0.0.1:200").member(identity.node_id)
    other = complete(name="n1", listen="127.0.0.1:100").member("00000000-0000-0000-0000-000000000001")
    third = complete(name="n3", listen="127.0.0.1:300").member("00000000-0000-0000-0000-000000000003")
    raft_log.save_vote(5, "n1")
    raft_log.append([LogEntry(1, 4, encode(Membership((other, own, third))), MEMBERSHIP)])
    raft_log.append([LogEntry(index, 5, b"x") for index in range(2, entries + 1)])
    raft_log.sync()
    raft_log.close()


def test_inspecting_a_survivor_reports_its_log_and_changes_nothing(tmp_path: Path) -> None:
    create_survivor(tmp_path, 9)
    survivor = node_directory.survivor_of(tmp_path)
    assert (survivor.name, survivor.last_term, survivor.last_index) == ("n2", 5, 9)
    assert (survivor.first_index, survivor.state_index) == (1, 0)
    assert survivor.membership.voters == {"n1", "n2", "n3"}
    assert node_directory.survivor_of(tmp_path) == survivor


def test_recovery_makes_a_survivor_the_only_voter_under_a_new_cluster_id(tmp_path: Path) -> None:
    create_survivor(tmp_path, 9)
    before, after = node_directory.recover_alone(tmp_path)
    assert (before.last_term, before.last_index) == (5, 9)
    assert (after.last_term, after.last_index) == (6, 11)
    assert after.membership.voters == {"n2"}
    assert before.identity.cluster_id != after.identity.cluster_id
    assert before.identity.node_id == after.identity.node_id
    raft_log = raft_log_of(tmp_path)
    assert (raft_log.term, raft_log.voted_for) == (6, "n2")
    assert [entry.payload for entry in raft_log.entries(2, 1 << 20, 9)] == [b"x"] * 8
    assert raft_log.membership == Membership(after.membership.members, 11)
    raft_log.close()


@pytest.mark.parametrize("step", ["after the identity", "after the vote"])
def test_a_recovery_interrupted_by_a_crash_can_be_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    create_survivor(tmp_path, 9)

    class Killed(BaseException):
        pass

    def killed(*_: object, **__: object) -> None:
        raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(RaftLog, "save_vote" if step == "after the identity" else "append", killed)
        with pytest.raises(Killed):
            node_directory.recover_alone(tmp_path)
    assert node_directory.survivor_of(tmp_path).membership.voters == {"n1", "n2", "n3"}  # so it cannot elect itself
    _, after = node_directory.recover_alone(tmp_path)
    assert after.membership.voters == {"n2"}
    assert (after.last_index, after.name) == (11, "n2")


def test_recovery_refuses_a_node_whose_state_has_diverged(tmp_path: Path) -> None:
    create_survivor(tmp_path, 3)
    diverged.mark(RealDisk(), str(tmp_path), "digest of entry 2")
    with pytest.raises(ClientError, match="digest of entry 2"):
        node_directory.recover_alone(tmp_path)


def test_recovery_refuses_a_node_that_was_never_a_member(tmp_path: Path) -> None:
    node_directory.join(tmp_path, N1, "11111111-1111-1111-1111-111111111111")
    with pytest.raises(ClientError, match="no member of its cluster"):
        node_directory.recover_alone(tmp_path)
    with pytest.raises(ClientError, match="not the data directory of a node"):
        node_directory.survivor_of(tmp_path / "missing")
    assert not (tmp_path / "missing").exists()
