"""The parts of the dashboard that need no cluster: pictures, advice, the limits on questions, the search, logins."""

from __future__ import annotations

import asyncio
import errno
import itertools
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import grpc
import pytest
import uvicorn
from hypothesis import example, given
from hypothesis import strategies as st
from uvicorn.server import ServerState

from keelfs import web_server
from keelfs.admin.node import cluster_view
from keelfs.admin_client import AdminClient
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.dashboard import advice, answers, change_search, drawing, logins, pages, questions
from keelfs.dashboard.answers import AnswerCache, CostLimiter, Question
from keelfs.dashboard.clients import VisitorAccess
from keelfs.dashboard.visit import FormFields
from keelfs.protos import changelog_pb2
from tests.kit.servers.fake_admin import FakeCluster, admin_of
from tests.kit.waiting import until

UNREAD = "The dashboard could not read X. No."


class Clock:
    def __init__(self):
        self.now_s = 1000.0

    def __call__(self):
        return self.now_s


@given(st.lists(st.integers(1, 2**50), min_size=1, max_size=30))
def test_boxes_fill_the_map_in_proportion_and_do_not_overlap(weights):
    boxes, slack = drawing.treemap(sorted(weights, reverse=True)), 1e-3
    for weight, box in zip(sorted(weights, reverse=True), boxes, strict=True):
        assert box.width * box.height == pytest.approx(1e4 * weight / sum(weights))
        assert max(box.x + box.width, box.y + box.height) < 100 + slack
    for one, other in itertools.combinations(boxes, 2):
        across = min(one.x + one.width, other.x + other.width) - max(one.x, other.x)
        down = min(one.y + one.height, other.y + other.height) - max(one.y, other.y)
        assert min(across, down) < slack


@example(2**50 - 1, 1024)  # a logarithm rounds it up
@example(2**80, 1000)  # mounts may report any numbers, and the leader adds them up
@given(st.integers(0, 2**63), st.sampled_from([1000, 1024]))
def test_a_chart_is_high_enough(value, unit):
    assert value <= drawing.chart([[(0, 0), (0, value)]], unit, (0, 0)).top <= max(2 * value, 2)


def test_a_chart_shows_gaps_and_single_values():
    drawn = drawing.chart([[(50, 1), (60, 2), (100, 0)], []], 1000, (0, 100), gap_s=10)
    assert [line.points for line in drawn.lines] == ["50.00,50.00 50.00,50.00 60.00,0.00", "100.00,100.00 100.00,100.00"]


@pytest.mark.parametrize(
    ("level", "problems", "unread", "expected"),
    [
        ("ok", [], {}, ("ok", "Own.", "Advice.", ())),
        ("ok", ["A.", "B."], {}, ("ok", "The servers work, but there are 2 warnings.", "A.", ("B.",))),
        ("ok", [], {"X": "no"}, ("ok", "The servers work, but warnings may be missing.", UNREAD, ())),
        (
            "ok",
            ["A."],
            {"X": "no"},
            ("ok", "The servers work, but there is 1 warning, and X could not be read.", "A.", (UNREAD,)),
        ),
        ("down", ["A."], {"X": "no"}, ("down", "Own.", "Advice.", ("A.", UNREAD))),
    ],
)
def test_the_overview_counts_every_source(level, problems, unread, expected):
    assert advice.overall(advice.HealthSummary(level, "Own.", "Advice."), problems, unread) == expected


@pytest.mark.parametrize(
    ("facts", "sentence", "remedy"),
    [
        ({}, "The cluster is healthy: all 3 nodes work, n1 leads, and 1 may fail.", "Nothing"),
        ({"silent": {"n3"}, "cut": {"n3"}}, "n3 does not answer at h:301, and one more failure would stop it.", "Start n3 "),
        ({"cut": {"n2"}}, "because n2 is not connected", "Check the network"),
        ({"lags": {"n2": 20_000}}, "because n2 is more than 10 s behind the leader,", "Wait for n2"),
        ({"leader": "", "silent": {"n2", "n3"}}, "is down, because there is no leader", "Start n2 and n3 "),
    ],
)
def test_health_is_one_sentence_with_a_remedy(facts, sentence, remedy):
    fake = replace(FakeCluster.of("n1", "n2", "n3"), **facts)
    health = advice.health(cluster_view.look([admin_of("n1")], fake.connect))
    assert sentence in health.sentence
    assert health.advice.startswith(remedy)


def test_a_mirror_that_is_behind_is_not_healthy():
    fake = replace(FakeCluster.of("n1", "n2", "n3"), evidence={"n1": {"mirror": {"is_mirror": True, "silent_ms": 300_000}}})
    health = advice.health(cluster_view.look([admin_of("n1")], fake.connect))
    sentence = "The cluster is degraded, because this mirror is 5 minutes behind its source."
    assert health[:3] == ("degraded", sentence, "See the details with `keelfs mirror status`.")


def test_a_server_that_lacks_a_call_is_to_be_upgraded():
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        try:
            with closing(AdminClient([address], insecure=True)) as client, pytest.raises(ClientError, match="upgrade the"):
                client.timeline()
        finally:
            server.stop(None).wait()


def line_of(name):
    return VisitorAccess(None, name, f"token of {name}", "127.0.0.1")


async def test_requests_share_a_call_but_logins_share_no_answer():
    clock, calls = Clock(), []
    kept, question = AnswerCache(clock), Question(lambda line: calls.append(line.name) or line.name)
    found = await asyncio.gather(*[kept.get(line_of(name), question) for name in "ab" * 50])
    assert ([one.value for one in found], sorted(calls)) == (list("ab" * 50), ["a", "b"])
    clock.now_s += 60
    await kept.get(line_of("a"), question)
    assert len(calls) == 3


async def test_polling_does_not_scan_a_tree_again_and_a_scan_delays_no_other_page():
    clock, free, calls = Clock(), threading.Event(), []
    kept, scan = AnswerCache(clock), replace(questions.USAGE, ask=lambda _, path: calls.append(path) or free.wait())
    scans = asyncio.gather(*[kept.get(line_of("a"), scan, path) for path in "xyxy"])
    try:
        await asyncio.sleep(0)
        assert all([(await kept.get(line_of("a"), Question(bool, scans=one))).value for one in (False, True)])
    finally:
        free.set()
    await scans
    clock.now_s += 600
    await kept.get(line_of("a"), scan, "x")
    assert sorted(calls) == ["x", "y"]


async def test_an_old_answer_outlives_silence_but_not_a_refusal():
    silent = ClientError("silent", exit_code=ExitCode.UNAVAILABLE)
    outcomes = [None, silent, ClientError("refused", exit_code=ExitCode.DENIED, errno=errno.EACCES), silent]

    def ask(_):
        if (error := outcomes.pop(0)) is not None:
            raise error
        return "secret"

    clock = Clock()
    kept, question, seen = AnswerCache(clock), Question(ask), []
    while outcomes:
        clock.now_s += 60
        try:
            seen.append(await kept.get(line_of("a"), question))
        except ClientError as error:
            seen.append(str(error))
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
    assert seen[:2] == [("secret", 1060, "", ()), ("secret", 1060, "silent", ())]
    assert set(seen[2:]) <= {"refused", "silent"}


async def test_a_flood_of_one_name_is_bounded_and_delays_no_other():
    kept, free, calls = AnswerCache(Clock()), threading.Event(), []
    question = Question(lambda line, number: calls.append(number) or line.name == "b" or free.wait(), scans=True)
    flood = asyncio.gather(*[kept.get(line_of("a"), question, number) for number in range(100)], return_exceptions=True)
    try:
        await asyncio.sleep(0)
        assert (await kept.get(line_of("b"), question, -1)).value
    finally:
        free.set()
    assert sum(isinstance(one, ClientError) for one in await flood) == 100 - answers.PENDING_MAX
    assert len(calls) == answers.PENDING_MAX + 1


async def test_a_session_page_without_a_number_asks_nothing():
    """The leader would sort all sessions, outside the budget for scans."""
    with pytest.raises(ClientError, match="no session 0"):
        await pages.session(SimpleNamespace(query=FormFields(b"")))


def test_costs_are_spread_over_time():
    clock = Clock()
    pace = CostLimiter(clock)
    assert [pace.charge(answers.BURST_S), pace.charge(1), pace.charge(1)] == [0, 1, 2]
    clock.now_s += 3600
    assert [pace.charge(answers.BURST_S), pace.charge(1)] == [0, 1]


@pytest.mark.full
@given(st.lists(st.sampled_from([0, 1, 1, 3, 70, 400]), max_size=40), st.sampled_from(["", "item0"]))
def test_a_search_finds_each_change_once_however_large_the_entries_are(sizes, text):
    clock = Clock()
    log = [
        [changelog_pb2.Change(index=index, item=item, op=f"item{item}") for item in range(size)]
        for index, size in enumerate(sizes, 1)
    ]

    def watch(request):
        yield changelog_pb2.Changes(index=request.after)
        for index in range(request.after + 1, request.until + 1):
            clock.now_s += 0.001 * len(log[index - 1])
            yield changelog_pb2.Changes(changes=log[index - 1], index=index)

    client = SimpleNamespace(changelog_stat=lambda _: changelog_pb2.StatReply(first=1, last=len(log)), watch=watch)
    found = [change_search.search(client, change_search.ChangeQuery("", b"", text, None), clock)]
    while found[-1].older is not None:
        began_s = clock.now_s
        found.append(change_search.search(client, change_search.ChangeQuery("", b"", text, found[-1].older), clock))
        assert clock.now_s - began_s < 1.5
    expected = [(one.index, one.item) for entry in log for one in entry if text in one.op]
    assert [one.position for page in found for one in page.changes] == expected[::-1]


def test_logins_and_links_expire_and_a_name_has_only_so_many():
    clock = Clock()
    kept = logins.Logins(SimpleNamespace(), clock)
    made = [logins.Login(name, "token", clock.now_s + 3600) for name in ["b"] + ["a"] * (logins.PER_NAME_MAX + 1)]
    for login in made:
        kept.add(login)
    assert [login for login in made if kept.find(login.key) is None] == [made[1]]
    code = kept.offer("token")
    clock.now_s += 3600
    assert kept.find(made[0].key) is None
    with pytest.raises(ClientError, match="expired"):
        kept.redeem(code)


async def test_a_client_that_never_reads_loses_its_connection():
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": bytes(4 << 20)})

    def call_later(_, *call):
        timers.append(partial(*call))
        return SimpleNamespace(cancel=lambda: None)

    loop, timers, state, (ours, theirs) = asyncio.get_running_loop(), [], ServerState(), socket.socketpair()
    connection = web_server._Connection(uvicorn.Config(app, ws="none", log_config=None), state, {})  # noqa: SLF001
    connection.loop = SimpleNamespace(create_task=loop.create_task, call_later=call_later)
    with theirs:
        await loop.connect_accepted_socket(lambda: connection, ours)
        theirs.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await until(lambda: state.total_requests)
        for _ in range(2):
            due, timers = timers, []
            for timer in due:
                timer()
        await asyncio.sleep(0)
        assert not state.connections


def test_a_sentence_keeps_the_spelling_of_a_clients_name():
    assert advice.sentence("speech has no grant for this path (EACCES)") == "speech has no grant for this path."
    assert advice.sentence("this needs the role admin") == "This needs the role admin."
