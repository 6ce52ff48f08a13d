"""Admin calls of a command among several nodes: they find the leader, wait out an election, and are not made twice by guess."""

from __future__ import annotations

import errno
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest

from keelfs import admin_client
from keelfs.admin_client import AdminClient
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.protos import admin_pb2, admin_pb2_grpc, changelog_pb2, changelog_pb2_grpc, policy_pb2
from keelfs.tls.certificates import make_ca, make_client, make_node
from tests.kit.waiting import wait_for


class Feed(changelog_pb2_grpc.ChangelogServicer):
    """Tells one thing, if it has it."""

    def __init__(self, first: int = 0, *, dies: bool = False) -> None:
        self.first = first
        self.dies = dies  # after that one thing

    def Watch(self, request: Any, context: Any) -> Iterator[changelog_pb2.Changes]:
        if request.after < self.first:
            context.set_trailing_metadata((("keelfs-reason", "trimmed"), ("keelfs-errno", str(errno.ERANGE))))
            context.abort(grpc.StatusCode.OUT_OF_RANGE, f"it begins at {self.first}")
        yield changelog_pb2.Changes(index=7)
        if self.dies:
            context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")


class Node(admin_pb2_grpc.AdminServicer):
    """Leads, or names who does."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.leader: str | None = None  # None: this one
        self.elected_after = 0  # refusals until this node leads
        self.starting_for = 0  # refusals of what a node says about itself
        self.calls = 0
        self.breaks: tuple[grpc.StatusCode, str] | None = None
        self.address = ""
        self.keeps_from = 0  # of the changelog
        self.dies = False  # while it tells of it

    def _lead(self, context: Any) -> None:
        self.calls += 1
        if self.breaks is not None:
            context.abort(*self.breaks)
        if self.leader is None:
            return
        if self.elected_after and self.calls > self.elected_after:
            return
        context.set_trailing_metadata((("keelfs-reason", "not-leader"), ("keelfs-errno", "11"), ("keelfs-leader", self.leader)))
        context.abort(grpc.StatusCode.UNAVAILABLE, f"{self.name} does not lead")

    def CreateVolume(self, request: Any, context: Any) -> admin_pb2.Volume:
        self._lead(context)
        return admin_pb2.Volume(name=request.name)

    def ListVolumes(self, request: Any, context: Any) -> admin_pb2.ListVolumesReply:
        try:
            self._lead(context)
        finally:
            self.breaks = None
        return admin_pb2.ListVolumesReply()

    def RunPolicies(self, request: Any, context: Any) -> policy_pb2.RunPoliciesReply:
        self.ListVolumes(request, context)
        return policy_pb2.RunPoliciesReply()

    def PromoteMember(self, request: Any, context: Any) -> admin_pb2.MembersReply:
        self._lead(context)
        context.set_trailing_metadata((("keelfs-reason", "behind"), ("keelfs-errno", str(errno.EBUSY))))
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, "n3 lags 7 entries behind")
        raise AssertionError

    def Status(self, request: Any, context: Any) -> admin_pb2.StatusReply:
        self.calls += 1
        if breaks := self.breaks:
            self.breaks = None
            context.abort(*breaks)
        if self.calls <= self.starting_for:
            context.set_trailing_metadata((("keelfs-reason", "starting"), ("keelfs-errno", "11")))
            context.abort(grpc.StatusCode.UNAVAILABLE, "the server is still reading its log; try again")
        return admin_pb2.StatusReply(name=self.name)


@contextmanager
def serving(*nodes: Node, credentials: grpc.ServerCredentials | None = None) -> Iterator[None]:
    servers = []
    for node in nodes:
        server = grpc.server(ThreadPoolExecutor(2))
        admin_pb2_grpc.add_AdminServicer_to_server(node, server)
        changelog_pb2_grpc.add_ChangelogServicer_to_server(Feed(node.keeps_from, dies=node.dies), server)
        at = "127.0.0.1:0"
        port = server.add_insecure_port(at) if credentials is None else server.add_secure_port(at, credentials)
        node.address = f"127.0.0.1:{port}"
        server.start()
        servers.append(server)
    try:
        yield
    finally:
        for server in servers:
            server.stop(None).wait()


@contextmanager
def client(*addresses: str, **options: Any) -> Iterator[AdminClient]:
    made = AdminClient(addresses, 10.0, **options)
    try:
        yield made
    finally:
        made.close()


def create(using: AdminClient) -> str:
    return using.create_volume("v", "{}", uid=0, gid=0, mode=0o755).name


@pytest.fixture
def closed_port() -> Iterator[str]:
    """Nobody listens there, and nobody else can."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"


def test_a_new_reader_passes_by_a_node_that_is_dying() -> None:
    """It still takes connections, and ends them at once."""
    node = Node("a")
    with socket.create_server(("127.0.0.1", 0)) as dying, serving(node):

        def die() -> None:
            with suppress(OSError):
                while True:
                    dying.accept()[0].close()

        threading.Thread(target=die, daemon=True).start()
        with client(f"127.0.0.1:{dying.getsockname()[1]}", node.address) as using:
            assert [told.index for told in using.watch(changelog_pb2.WatchRequest())] == [7]
        dying.shutdown(socket.SHUT_RDWR)


def test_what_one_node_no_longer_keeps_is_asked_of_the_others() -> None:
    short, long = Node("a"), Node("b")
    short.keeps_from, long.keeps_from = 5, 3
    with serving(short, long), client(short.address, long.address) as using:
        assert [told.index for told in using.watch(changelog_pb2.WatchRequest(after=4))] == [7]
        with pytest.raises(ClientError, match="it begins at 5") as refused:
            list(using.watch(changelog_pb2.WatchRequest(after=1)))
        assert refused.value.errno == errno.ERANGE


def test_a_reader_whose_node_dies_is_told_that_and_not_what_another_one_lacks() -> None:
    """So that it goes on, and does not begin anew."""
    short, dying = Node("a"), Node("b")
    short.keeps_from, dying.dies = 5, True
    with serving(short, dying), client(short.address, dying.address) as using:
        with pytest.raises(ClientError) as broken:
            list(using.watch(changelog_pb2.WatchRequest(after=1)))
        assert broken.value.exit_code == ExitCode.UNAVAILABLE


def has_connection(address: str) -> bool:
    """Whether a client has not closed its end: the state is ESTABLISHED or CLOSE_WAIT."""
    port = f":{int(address.rpartition(':')[2]):04X}"
    rows = [line.split() for table in Path("/proc/self/net").glob("tcp*") for line in table.read_text().splitlines()]
    return any(row[2].endswith(port) and row[3] in ("01", "08") for row in rows)


def test_a_change_goes_to_the_others_when_the_node_that_led_is_gone() -> None:
    """gRPC had no connection any more, so it was not executed there."""
    first, second = Node("a"), Node("b")
    with serving(second):
        with serving(first):
            using = AdminClient((first.address, second.address), 10.0)
            assert create(using) == "v"
            assert has_connection(first.address)
        wait_for(lambda: not has_connection(first.address), "gRPC to notice that the node is gone")
        assert (create(using), first.calls, second.calls) == ("v", 1, 1)
        using.close()


def test_a_change_whose_connection_broke_is_not_made_again() -> None:
    """Nobody knows whether it was executed, and certificates have nothing to do with it."""
    first, second = Node("a"), Node("b")
    with serving(first, second), client(first.address, second.address) as using:
        assert create(using) == "v"
        first.breaks = (grpc.StatusCode.UNAVAILABLE, "Stream removed (Socket closed)")
        with pytest.raises(ClientError, match="broke, and the command may have taken effect"):
            create(using)
        assert second.calls == 0


def test_a_read_on_the_connection_to_a_node_that_has_restarted_is_repeated() -> None:
    node = Node("a")
    with serving(node), client(node.address) as using:
        assert create(using) == "v"
        node.breaks = (grpc.StatusCode.UNAVAILABLE, "Stream removed (Socket closed)")
        assert (using.volumes(), node.calls) == ([], 3)
        node.breaks = (grpc.StatusCode.UNAVAILABLE, "Stream removed (Socket closed)")
        assert (using.status().name, node.calls) == ("a", 5), "a call that any node answers, too"


def test_a_call_goes_where_the_leader_is_said_to_be() -> None:
    follower, leader = Node("a"), Node("b")
    with serving(follower, leader):
        follower.leader = leader.address
        with client(follower.address) as using:
            assert create(using) == "v"
            assert create(using) == "v"
        assert (follower.calls, leader.calls) == (1, 2)  # it stays there


def test_without_a_hint_the_others_are_asked(closed_port: str) -> None:
    follower, leader = Node("a"), Node("b")
    follower.leader = ""
    with serving(follower, leader), client(closed_port, follower.address, leader.address) as using:
        assert create(using) == "v"


def test_an_election_is_waited_out() -> None:
    node = Node("a")
    node.leader, node.elected_after = "", 3
    with serving(node), client(node.address) as using:
        assert create(using) == "v"
        assert node.calls == 4


class SlowNode(Node):
    """Works for a minute of `clock` on every other call, and then refuses it for this reason. The fifth call succeeds."""

    def __init__(self, reason: str, clock: Mock) -> None:
        super().__init__("a")
        self.leader, self.elected_after = "", 4
        self._reason, self._clock = reason, clock

    def ListVolumes(self, request: Any, context: Any) -> admin_pb2.ListVolumesReply:
        if self.calls in (0, 2):
            self.calls += 1
            self._clock.monotonic.return_value += 60
            context.set_trailing_metadata((("keelfs-reason", self._reason),) if self._reason else ())
            context.abort(grpc.StatusCode.UNAVAILABLE, "interrupted")
        return super().ListVolumes(request, context)


@pytest.mark.parametrize("reason", ["not-leader", "moving", "", "no-quorum"])
def test_a_long_call_still_waits_for_the_election_that_interrupts_it(monkeypatch: pytest.MonkeyPatch, reason: str) -> None:
    """The wait counted from the start of the call, so `keelfs policy run` failed at once. Without a reason, the node died."""
    monkeypatch.setattr(admin_client, "time", clock := Mock(monotonic=Mock(return_value=0)))
    slow, follower = SlowNode(reason, clock), Node("b")
    follower.leader = ""
    with serving(slow, follower), client(slow.address, follower.address) as using, suppress(ClientError):
        using.run_policies("v", b"")
    assert slow.calls == (1 if reason == "no-quorum" else 5), "only the minute without a quorum was spent waiting"


def test_a_short_call_does_not_repeat_a_slow_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_client, "time", clock := Mock(monotonic=Mock(return_value=0)))
    with serving(slow := SlowNode("not-leader", clock)), client(slow.address) as using, pytest.raises(ClientError):
        using.volumes()
    assert slow.calls == 1


def test_a_node_that_is_still_starting_is_waited_for() -> None:
    node = Node("a")
    node.starting_for = 3
    with serving(node), client(node.address) as using:
        assert using.status().name == "a"
        assert node.calls == 4


def test_one_that_never_ends_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_client, "ELECTION_S", 0.3)
    one, other = Node("a"), Node("b")
    with serving(one, other):
        one.leader, other.leader = other.address, one.address  # in a circle
        with client(one.address, other.address) as using, pytest.raises(ClientError, match="does not lead") as refused:
            create(using)
    assert refused.value.exit_code == 11
    assert one.calls + other.calls < 30


def test_what_may_have_been_executed_is_not_asked_of_another() -> None:
    broken, leader = Node("a"), Node("b")
    broken.breaks = (grpc.StatusCode.UNAVAILABLE, "the connection broke")
    with serving(broken, leader), client(broken.address, leader.address) as using:
        with pytest.raises(ClientError):
            create(using)
        assert leader.calls == 0


def test_a_refusal_keeps_its_errno() -> None:
    node = Node("a")
    with (
        serving(node),
        client(node.address) as using,
        pytest.raises(ClientError, match=r"7 entries behind \(EBUSY\)") as refused,
    ):
        using.promote_member("n3")
    assert refused.value.errno == errno.EBUSY


def test_status_is_of_the_first_that_answers(closed_port: str) -> None:
    follower, leader = Node("a"), Node("b")
    with serving(follower, leader), client(closed_port, follower.address, leader.address) as using:
        follower.leader = leader.address
        assert using.status().name == "a"


def test_nobody_is_there(closed_port: str) -> None:
    with client(closed_port) as using, pytest.raises(ClientError, match=r"no server answers.*--data DIR.*--admin") as refused:
        create(using)
    assert refused.value.exit_code == 11


def test_plain_text_stays_on_this_machine() -> None:
    with client("192.0.2.1:7421") as using, pytest.raises(ClientError, match="--tls-ca") as refused:
        create(using)
    assert refused.value.exit_code == 12


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    base = tmp_path_factory.mktemp("certificates")
    for cluster, host in (("ours", "127.0.0.1"), ("theirs", "127.0.0.1"), ("elsewhere", "192.0.2.1")):
        make_ca(base / cluster)
        make_node(base / cluster, "n1", [host])
        make_client(base / cluster, "c1")
    return base


def files(directory: Path, who: Path | None = None) -> ClientTlsFiles:
    who = who or directory
    return ClientTlsFiles(directory / "ca.crt", who / "c1.crt", who / "c1.key")


def server_credentials(directory: Path) -> grpc.ServerCredentials:
    pair = ((directory / "n1.key").read_bytes(), (directory / "n1.crt").read_bytes())
    return grpc.ssl_server_credentials([pair], (directory / "ca.crt").read_bytes(), require_client_auth=True)


def test_a_server_that_hangs_is_not_blamed_on_certificates(certificates: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_client, "ALIVE_MS", 500)
    with socket.create_server(("127.0.0.1", 0)) as hangs:  # the kernel takes the connection
        address = f"127.0.0.1:{hangs.getsockname()[1]}"
        with client(address, tls=files(certificates / "ours")) as using, pytest.raises(ClientError) as refused:
            using.status()
    assert "does not answer" in str(refused.value)
    assert refused.value.exit_code == 11


def test_tls_and_what_can_be_wrong_with_it(certificates: Path) -> None:
    ours, theirs = certificates / "ours", certificates / "theirs"
    node = Node("a")
    with serving(node, credentials=server_credentials(ours)):
        with client(node.address, tls=files(ours)) as using:
            assert create(using) == "v"
        for tls, exit_code, why in (
            (files(theirs), 12, "--tls-ca"),
            (files(ours, theirs), 12, "--tls-cert"),
            (None, 11, "give it with --admin.*may expect TLS"),
        ):
            with client(node.address, tls=tls) as using, pytest.raises(ClientError, match=why) as refused:
                create(using)
            assert refused.value.exit_code == exit_code, why
    elsewhere = certificates / "elsewhere"
    with (
        serving(node, credentials=server_credentials(elsewhere)),
        client(node.address, tls=files(elsewhere)) as using,
        pytest.raises(ClientError, match="not made for that address") as refused,
    ):
        create(using)
    assert refused.value.exit_code == 12
    with serving(node), client(node.address, tls=files(ours)) as using, pytest.raises(ClientError) as refused:
        create(using)
    assert refused.value.exit_code == 11
    assert "does not use TLS" in str(refused.value)
