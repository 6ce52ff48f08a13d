"""A volume object in forked and spawned processes, at exit, and at Ctrl-C."""

from __future__ import annotations

import asyncio
import concurrent.futures.thread
import contextlib
import errno
import gc
import importlib
import io
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

import keelfs
from keelfs.api import runner
from keelfs.api.client import Client
from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.real.users import User, as_user, refusal_to
from tests.kit.stores.lake import Lake
from tests.kit.stores.object_servers import CREDENTIALS
from tests.kit.waiting import DEADLINE_S, wait_for
from tests.system.api import careless_program
from tests.system.api.careless_program import DATA

pytestmark = pytest.mark.full

ROOT = User(0, 0)


def processes_with_a_session(cluster: Cluster) -> set[int]:
    with cluster.admin() as admin:
        clients = [session.client for session in admin.status().sessions]
    return {int(name.split()[-1].rstrip(")")) for name in clients if ": Python (" in name}


async def socket_of(client: Client) -> str:
    stream = vars(client.meta.sender)["_stream"]
    return os.readlink(f"/proc/self/fd/{vars(stream)['_transport'].get_extra_info('socket').fileno()}")


async def session_of(client: Client) -> int:
    return client.meta.session_id


def descriptors() -> list[str]:
    targets = []
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):
            targets.append(os.readlink(f"/proc/self/fd/{name}"))
    return targets


@contextlib.contextmanager
def busy(volume: keelfs.Volume) -> Iterator[None]:
    """Keep two other threads busy with calls on `volume` for the duration of the block."""
    stop = threading.Event()

    def work(name: str) -> None:
        while not stop.is_set():
            volume.write_bytes(name, DATA)
            assert volume.read_bytes(name) == DATA

    threads = [threading.Thread(target=work, args=(f"busy{number}",)) for number in range(2)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


@pytest.mark.budget(quick_s=0, full_s=5)
def test_forked_data_loader_workers_use_their_own_sessions(
    cluster: Cluster, volume: keelfs.Volume, here: Path, budget: Budget
) -> None:
    volume.write_bytes("samples", DATA)
    parents_socket, session = volume.run(socket_of), volume.run(session_of)

    def work(number: int) -> None:
        assert parents_socket not in descriptors()
        assert samples.read() == DATA[10:]
        volume.write_bytes(f"result{number}", DATA)

    with volume.open("samples", "rb", buffering=0) as samples, volume.open("log", "ab", buffering=0) as log, busy(volume):
        samples.read(10)
        volume.remove("samples")
        log.write(b"not stored yet")
        for _ in budget.seeds():
            workers = [multiprocessing.get_context("fork").Process(target=work, args=(n,), daemon=True) for n in range(4)]
            for worker in workers:
                worker.start()
            for worker in workers:
                worker.join(DEADLINE_S)
            assert [worker.exitcode for worker in workers] == [0] * 4
            assert processes_with_a_session(cluster) & {os.getpid(), *(worker.pid for worker in workers)} == {os.getpid()}
        assert samples.read(5) == DATA[10:15]
    assert [(here / name).read_bytes() for name in ("log", "result0", "result3")] == [b"not stored yet", DATA, DATA]
    assert volume.run(session_of) == session


def test_a_forked_worker_does_not_finalize_the_garbage_of_its_parent(volume: keelfs.Volume) -> None:
    """Regression: the finalizer of an inherited gRPC channel waited for a thread of the parent, and blocked every call."""
    volume.listdir()
    garbage = threading.Event()
    vars(garbage)["cycle"] = garbage
    alive = weakref.ref(garbage)

    def work() -> None:
        nonlocal garbage
        del garbage
        gc.collect()
        assert alive() is not None

    worker = multiprocessing.get_context("fork").Process(target=work, daemon=True)
    worker.start()
    worker.join(DEADLINE_S)
    assert worker.exitcode == 0


def test_a_forked_child_flushes_the_local_files_that_it_leaves_open(tmp_path: Path) -> None:
    """If a program defines a function, only the final garbage collection frees its globals. That skips objects frozen by
    `gc.freeze`.
    """
    program = """if True:
        import os, sys
        from keelfs.api.runner import runner
        def refers_to_the_globals(): pass
        runner()
        if os.fork():
            os.wait()
        else:
            (log := open(sys.argv[1], "w")).write("in the buffer")
    """
    subprocess.run([sys.executable, "-c", program, tmp_path / "log"], timeout=DEADLINE_S, check=True)
    assert (tmp_path / "log").read_text() == "in the buffer"


@pytest.mark.parametrize("scenario", ["forked by a daemon thread", "with a thread pool", "connected before it began"])
def test_a_forked_worker_stores_the_files_that_it_leaves_open(volume: keelfs.Volume, here: Path, scenario: str) -> None:
    keep_alive: list[object] = []

    def work() -> None:
        keep_alive.append(file := volume.open("file", "wb"))
        file.write(DATA)
        if scenario == "with a thread pool":
            keep_alive.append(pool := ThreadPoolExecutor(1))
            pool.submit(int).result()

    def as_the_child_of_a_fork_server() -> None:
        vars(multiprocessing.process)["_parent_process"] = None
        volume.listdir()
        worker._bootstrap()  # type: ignore[attr-defined]  # noqa: SLF001
        vars(sys.modules["multiprocessing.util"])["_exit_function"]()  # after Python 3.11, the fork server calls this

    worker = multiprocessing.get_context("fork").Process(target=work, daemon=True)
    if scenario == "connected before it began":
        importlib.import_module("multiprocessing.util")
        as_user(ROOT, as_the_child_of_a_fork_server)
    else:
        (starter := threading.Thread(target=worker.start, daemon=scenario == "forked by a daemon thread")).start()
        starter.join()
        worker.join(DEADLINE_S)
    assert (here / "file").read_bytes() == DATA


def test_exit_does_not_wait_forever_to_flush_a_buffer(monkeypatch: pytest.MonkeyPatch) -> None:
    class Stuck(io.BytesIO):
        def flush(self) -> None:
            runner.runner().call(asyncio.Event().wait)  # like a write that waits for a dead server

    def run_exit_handler() -> None:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(int(DEADLINE_S))
        keep_alive.append(Stuck())
        runner.runner().track(keep_alive[0], None)
        runner.finish()

    keep_alive: list[Stuck] = []
    monkeypatch.setattr(runner, "_EXIT_S", 0.01)
    as_user(ROOT, run_exit_handler)


def test_exit_stores_open_files_even_if_no_thread_can_be_started(volume: keelfs.Volume, here: Path) -> None:
    def run_exit_handler() -> None:
        (file := volume.open("file", "wb")).write(DATA)
        vars(concurrent.futures.thread)["_shutdown"] = True
        with mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("can't create new thread")):
            runner.finish()
        assert not file.closed

    as_user(ROOT, run_exit_handler)
    assert (here / "file").read_bytes() == DATA


def test_files_left_open_by_a_parent_and_its_forked_worker_reach_the_bucket(
    cluster: Cluster, moto: int, tmp_path: Path
) -> None:
    """The threads of the data path and of the S3 client do not exist in a child, and do not delay an exit."""
    program = """if True:
        import keelfs, multiprocessing, sys
        volume, data = keelfs.Volume(sys.argv[1], cache_dir=sys.argv[2]), bytes(range(256)) * 20_000
        def work(name):
            global left_open
            assert volume.read_bytes(name) == data
            (left_open := volume.open(name + "-copy", "wb")).write(data)
        if sys.argv[3] == "write":
            for name in ("parent", "child"):
                volume.write_bytes(name, data)
            work("parent")
            (child := multiprocessing.get_context("fork").Process(target=work, args=["child"])).start()
            child.join()
            sys.exit(child.exitcode)
        assert volume.read_bytes("parent-copy") == volume.read_bytes("child-copy") == data
    """
    url, env = cluster.url_of("bucket"), os.environ | cluster.env | CREDENTIALS
    with contextlib.closing(Lake(moto)) as lake:
        run = partial(subprocess.run, env=env, timeout=4 * DEADLINE_S, capture_output=True, check=False)
        assert run([sys.executable, "-m", "keelfs", "format", url, "--store", lake.url()]).returncode == 0
        for step in ("write", "read"):
            process = run([sys.executable, "-c", program, url, tmp_path / step, step])
            assert (process.returncode, process.stderr) == (0, b"")


def test_a_forked_child_cannot_use_the_parents_writable_files_or_grpc(volume: keelfs.Volume, here: Path) -> None:
    def watch() -> None:
        with volume:
            volume.watch()

    with volume.open("file", "ab") as file, volume.watch() as changes:
        file.write(b"once")
        assert refusal_to(ROOT, file.close) == errno.EBADF
        assert refusal_to(ROOT, volume.close) == 0
        assert refusal_to(ROOT, lambda: next(changes)) == errno.EBADF
        assert refusal_to(ROOT, watch) == errno.EOPNOTSUPP
    assert (here / "file").read_bytes() == b"once"


def test_completed_calls_survive_an_abrupt_exit(cluster: Cluster) -> None:
    """The test must not change the directory afterwards, because that would wait for the dead process's lease."""

    def work() -> None:
        volume.makedirs("a/b")
        for number in range(6):
            volume.write_bytes(f"a/b/{number}", DATA)
        volume.rename("a/b/5", "a/b/last")

    (cluster.mountpoint / "exit").mkdir()
    with keelfs.Volume(f"{cluster.url}/exit") as volume:
        as_user(ROOT, work)
    assert (cluster.mountpoint / "exit/a/b/last").read_bytes() == DATA


def test_a_pickled_volume_has_no_secret(cluster: Cluster, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    token = cluster.keelfs("token", "create", url).stdout.strip()
    monkeypatch.setenv("KEELFS_TOKEN", token)
    with keelfs.Volume(url, read_only=True) as volume:
        pickled = pickle.dumps(volume)
    assert token[-40:].encode() not in pickled
    with pickle.loads(pickled) as copy:
        assert (copy.url, copy.listdir(), copy.statvfs().f_flag) == (url, [], os.ST_RDONLY)


def test_a_program_that_closes_nothing_exits_cleanly_and_loses_no_data(cluster: Cluster, url: str, here: Path) -> None:
    command = [sys.executable, "-W", "error", careless_program.__file__, url]
    process = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (process.returncode, process.stdout, process.stderr) == (0, "done\n", ""), process.stderr
    assert (here / "unclosed").read_bytes() == DATA + b"in the buffer, at exit"
    assert (here / "late").read_bytes() == DATA


def test_ctrl_c_interrupts_a_call_that_waits(cluster: Cluster, volume: keelfs.Volume) -> None:
    def interrupt() -> None:
        frames = sys._current_frames  # noqa: SLF001
        wait_for(lambda: frames()[main].f_code.co_name == "call", "the call to wait")
        signal.pthread_kill(main, signal.SIGINT)
        # Python misses a signal that arrives just before a thread blocks. Any later signal makes it check again.
        while not has_ended.wait(0.05):
            signal.pthread_kill(main, signal.SIGURG)

    main, has_ended, thread = threading.get_ident(), threading.Event(), threading.Thread(target=interrupt)
    previous_handler = signal.signal(signal.SIGURG, lambda *_: None)
    cluster.freeze("n1")
    thread.start()
    try:
        with pytest.raises(KeyboardInterrupt):
            volume.write_text("file", "never")
    finally:
        cluster.thaw("n1")
        has_ended.set()
        thread.join()
        signal.signal(signal.SIGURG, previous_handler)
    volume.write_text("other", "text")
    assert volume.read_text("other") == "text"
