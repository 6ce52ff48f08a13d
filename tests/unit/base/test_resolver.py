"""Lookups while name servers are slow or down, and connections to names with several addresses."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from keelfs.base import dialing
from keelfs.base.resolver import resolver
from tests.kit.name_service import NameService
from tests.kit.waiting import DEADLINE_S, until, wait_for
from tests.unit.raft.peer_nodes import on_both_loops

NAME = "node.lab.test"


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "HEAD_START_S", 0.01)


@pytest.fixture
def port() -> Iterator[int]:
    """A port that accepts connections at 127.0.0.2 and .3, drops them at .4, and refuses them at .5."""
    with contextlib.ExitStack() as stack:
        number = stack.enter_context(socket.create_server(("127.0.0.2", 0))).getsockname()[1]
        stack.enter_context(socket.create_server(("127.0.0.3", number)))
        stack.enter_context(socket.create_server(("127.0.0.4", number), backlog=0))
        stack.enter_context(socket.create_connection(("127.0.0.4", number)))  # fills the queue
        yield number


def test_the_last_answer_is_used_until_a_new_one_arrives(name_service: NameService) -> None:
    name_service.records[NAME] = ["10.0.0.1"]
    assert resolver.resolve(NAME) == ("10.0.0.1",)
    name_service.answering.clear()
    name_service.records[NAME] = ["10.0.0.2"]
    assert {resolver.resolve(name) for name in [NAME, NAME.upper()] * 10} == {("10.0.0.1",)}
    wait_for(lambda: name_service.asked[NAME] == 2, "one lookup for all callers")
    name_service.answering.set()
    wait_for(lambda: resolver.known(NAME) == ("10.0.0.2",))
    for name_service.is_down in (True, False):
        name_service.records.clear()
        assert resolver.resolve(NAME) == ("10.0.0.2",)


def test_a_name_without_an_answer_is_awaited_only_once(name_service: NameService) -> None:
    with pytest.raises(socket.gaierror, match="not known"):
        resolver.resolve(NAME)
    name_service.answering.clear()
    with pytest.raises(socket.gaierror, match="not known"):
        resolver.resolve(NAME)
    name_service.records[NAME] = ["10.0.0.1"]
    name_service.answering.set()
    wait_for(lambda: resolver.known(NAME))


@pytest.mark.parametrize(
    ("is_down", "records", "expected"), [(True, [], ["10.0.0.1"]), (False, ["10.0.0.2"], ["10.0.0.2"]), (False, [], [])]
)
async def test_a_server_listens_on_a_saved_address_only_if_no_name_server_answers(
    name_service: NameService, is_down: bool, records: list[str], expected: list[str]
) -> None:
    resolver.restore({NAME: ["10.0.0.1", "nonsense"]})
    name_service.answering.clear()
    name_service.is_down, name_service.records[NAME] = is_down, records
    listening = asyncio.create_task(dialing.listening_ips(NAME))
    assert await resolver.resolve_async(NAME) == ("10.0.0.1",), "connections do not wait"
    name_service.answering.set()
    with contextlib.nullcontext() if expected else pytest.raises(socket.gaierror):
        assert await listening == expected


@pytest.mark.parametrize("is_down", [False, True])
def test_a_saved_answer_also_replaces_a_lookup_that_has_failed(name_service: NameService, is_down: bool) -> None:
    name_service.is_down = is_down
    resolver.learn([NAME])
    resolver.restore({NAME: ["10.0.0.1"]})
    assert resolver.known(NAME) == (("10.0.0.1",) if is_down else ())


async def test_a_server_listens_on_those_addresses_of_its_name_that_it_has(name_service: NameService) -> None:
    name_service.records[NAME] = ["2001:db8::1", "192.0.2.1", "127.0.0.2"]  # only bound, never contacted
    assert await dialing.listening_ips(NAME) == ["127.0.0.2"]


async def test_lookups_that_hang_hold_up_neither_the_loop_nor_its_threads(name_service: NameService) -> None:
    name_service.answering.clear()
    lookups = [asyncio.create_task(resolver.resolve_async(f"n{number}.lab.test")) for number in range(50)]
    await until(lambda: len(name_service.asked) == 50)
    assert await asyncio.to_thread(lambda: "free") == "free"
    for lookup in lookups:
        lookup.cancel()
    await asyncio.wait(lookups)


def test_a_lookup_that_hangs_holds_up_neither_the_exit_nor_a_forked_child() -> None:
    script = """if True:
        import os, socket, threading
        from keelfs.base.resolver import resolver
        parent, answer = os.getpid(), [(0, 0, 0, "", ("10.0.0.1", 0))]
        socket.getaddrinfo = lambda *_: threading.Event().wait() if os.getpid() == parent else answer
        resolver.prefetch(["node.lab.test"])
        if os.fork():
            os.wait()
        else:
            print(*resolver.resolve("node.lab.test"))
    """
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert process.stdout == "10.0.0.1\n"


@on_both_loops
async def test_each_address_is_tried_until_one_serves(name_service: NameService, port: int) -> None:
    name_service.records[NAME] = ["127.0.0.4", "::1", "127.0.0.5", "127.0.0.2", "127.0.0.3"]
    reached = []

    async def attempt(dial: dialing.Dial) -> None:
        transport, _ = await dial.connect(asyncio.Protocol)
        reached.append(transport.get_extra_info("peername")[0])
        transport.abort()
        if reached[-1] == "127.0.0.2":
            raise TimeoutError

    await dialing.reach(NAME, port, attempt)
    await dialing.reach(NAME, port, attempt)
    assert reached == ["127.0.0.2", "127.0.0.3", "127.0.0.3"]


async def test_the_error_is_that_of_the_address_that_has_accepted(name_service: NameService, port: int) -> None:
    name_service.records[NAME] = ["127.0.0.2", "127.0.0.5"]

    async def attempt(dial: dialing.Dial) -> None:
        (await dial.connect(asyncio.Protocol))[0].abort()
        raise ValueError("a wrong certificate")

    with pytest.raises(ValueError, match="certificate"):
        await dialing.reach(NAME, port, attempt)


def test_blocking_connections_skip_dead_addresses_and_spread_over_the_others(name_service: NameService, port: int) -> None:
    name_service.records = {
        NAME: ["127.0.0.4", "127.0.0.5", "127.0.0.2", "127.0.0.3"],
        "dead.lab.test": ["127.0.0.5", "127.0.0.4"],
    }

    def peer(_: int) -> str:
        with dialing.open_socket(NAME, port, DEADLINE_S, spread=True) as sock:
            return sock.getpeername()[0]

    assert set(map(peer, range(8))) == {"127.0.0.2", "127.0.0.3"}
    with pytest.raises(TimeoutError):
        dialing.open_socket("dead.lab.test", port, 0.05)
    with pytest.raises(ConnectionRefusedError):
        dialing.open_socket("127.0.0.5", port, DEADLINE_S)
