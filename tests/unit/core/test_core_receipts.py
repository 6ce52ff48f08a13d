"""Receipts: one outcome for each request ID, their owners, their limits and their expiry."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import entry as e
from keelfs.core import keys, reads, receipts
from keelfs.core.cluster import move_keys
from keelfs.core.errors import FsError
from keelfs.core.receipts import GENERATION_NS
from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb
from tests.kit.core.core_world import SECOND, World
from tests.kit.core.soundness import require_sound


class Client:
    """Sends each attempt in a new session."""

    def __init__(self, world: World, identity: str = "portal", root: int = 0, *, stateless: bool = True) -> None:
        self._world = world
        self._open = e.OpenSession(world.volume, root or world.root, b"", "", identity, stateless=stateless)

    def mkdir(self, request_id: bytes) -> e.Result:
        """Make a directory with a new name, so that only a receipt can refuse it."""
        op = e.MkDir(self._world.root, b"%d" % self._world.index, 0o755, 0, e.ROOT)
        return self._send(op, receipts.ticket(request_id, b"request"))

    def settle(self, request_id: bytes, number: int = errno.ENOENT, request: bytes = b"request") -> e.Result:
        return self._send(e.Settle(receipts.ticket(request_id, request), number, "why"))

    def _send(self, op: e.Op, ticket: bytes = b"") -> e.Result:
        return self._world.apply(e.Item(self._world.serve(self._open).first, 1, 0, op, ticket=ticket))[0]


def receipt_keys(world: World) -> list[bytes]:
    return [key for key in world.txn.data if key[:1] in (keys.RECEIPT, keys.RECEIPT_GENERATION)]


def expire(world: World) -> None:
    while receipts.is_expiry_due(world.txn, world.volume, world.now_ns):
        before = len(receipt_keys(world))
        assert not world.serve(e.ExpireReceipts(world.volume, 1)).errno
        assert before - len(receipt_keys(world)) <= 2
        require_sound(world.txn)


def test_every_retry_of_a_successful_request_gets_its_receipt() -> None:
    client = Client(World())
    inode = client.mkdir(b"1").inode
    assert inode is not None
    assert client.mkdir(b"1").errno == errno.EALREADY
    assert client.settle(b"1").inode == inode
    assert client.settle(b"1", request=b"another").errno == receipts.REUSED


def test_a_receipt_of_a_failure_blocks_a_delayed_attempt_of_the_same_request() -> None:
    client = Client(World())
    assert client.settle(b"1", errno.EALREADY).errno == errno.EAGAIN
    assert client.settle(b"1", errno.EDQUOT).count == errno.EDQUOT
    assert client.mkdir(b"1").errno == errno.EALREADY
    assert client.settle(b"1") == e.Result(count=errno.EDQUOT, detail="why", again=True)


def test_receipts_are_private_to_an_identity() -> None:
    world = World()
    below = Client(world).mkdir(b"1").inode.ino
    assert Client(world, root=below).mkdir(b"1").errno == errno.EALREADY
    for identity in ("other", "portal/a", "portal/b"):
        assert not Client(world, identity).mkdir(b"1").errno
    mount = Client(world, stateless=False)
    assert mount.mkdir(b"2").errno == mount.settle(b"1").errno == errno.EINVAL


def test_receipts_are_limited_per_token_and_per_identity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receipts, "PER_TOKEN_MAX", 1)
    monkeypatch.setattr(receipts, "PER_NAME_MAX", 2)
    world = World()
    token = Client(world, "portal/a")
    inode = token.mkdir(b"1").inode
    assert token.mkdir(b"2").errno == token.settle(b"2").errno == errno.ENOBUFS
    assert token.settle(b"1").inode == inode
    assert [Client(world, name).mkdir(b"3").errno for name in ("portal/b", "portal", "other")] == [0, errno.ENOBUFS, 0]
    world.waited_ns += GENERATION_NS
    assert not token.mkdir(b"2").errno


def test_a_receipt_lasts_at_least_one_generation_and_is_then_deleted() -> None:
    client = Client(world := World())
    client.mkdir(b"first")
    world.waited_ns += GENERATION_NS - 3 * SECOND
    client.mkdir(b"last")
    for waited_ns in (SECOND, GENERATION_NS - 4 * SECOND):
        world.waited_ns += waited_ns
        expire(world)
    assert client.mkdir(b"last").errno == errno.EALREADY
    world.waited_ns += 10 * SECOND
    expire(world)
    assert not receipt_keys(world)
    assert not client.mkdir(b"last").errno


def test_a_move_shifts_the_receipt_generation_to_the_steady_time_of_the_target() -> None:
    Client(world := World()).mkdir(b"1")
    volume = reads.volume(world.txn, world.volume)
    [(_, value)] = move_keys.changes(world.txn, volume, keys.receipt_generation(volume.id), 7 * SECOND)
    assert receipts.decode_generation(value).began_ns == world.now_ns + 7 * SECOND


def test_a_destroyed_volume_leaves_no_receipts() -> None:
    Client(world := World()).mkdir(b"1")
    while world.serve(e.DestroyVolume(world.volume, 1)).count:
        require_sound(world.txn)
    assert not receipt_keys(world)


@pytest.mark.parametrize(
    "fields",
    [
        {"ticket": bytes(33), "mkdir": {}},
        {"ticket": bytes(32), "mkdir": {}, "at_ns": 1},
        {"ticket": bytes(32), "create": {}},
        {"ticket": bytes(32), "settle": {"ticket": bytes(32), "errno": 1}},
        {"settle": {"ticket": bytes(31), "errno": 1}},
        {"settle": {"ticket": bytes(32)}},
        {"settle": {"ticket": bytes(32), "errno": 1, "detail": "x" * 257}},
    ],
)
def test_malformed_tickets_stay_out_of_the_log(fields: dict[str, object]) -> None:
    request = pb.Request(**fields)
    with pytest.raises(FsError):
        wire.accept(request, request.WhichOneof("op"))
