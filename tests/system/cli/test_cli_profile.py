"""The statistics of real mounts: reports, metrics, `keelfs client profile`, `keelfs client log` and traces."""

from __future__ import annotations

import contextlib
import http.server
import json
import os
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from keelfs import __version__
from keelfs.admin.mounting import live_statistics
from keelfs.admin.mounting.live_statistics import report_of
from keelfs.admin.node.free_ports import free_port_pair
from keelfs.base.errors import ClientError
from keelfs.config.mounted import statistics_socket_path
from keelfs.config.target import MountTableEntry
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.metrics_port import scrape
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.real.zygote import zygote
from tests.kit.servers.scraping import documented, scrape_at
from tests.kit.stores.object_servers import Bucket
from tests.kit.waiting import DEADLINE_S, wait_for

NOBODY = 65534


def profile(path: Path, *options: object) -> Any:
    return json.loads(keelfs("client", "profile", path, "--seconds", 600, "--json", *options).stdout)


def rows(facts: Any, kind: str) -> dict[str, Any]:
    return {row["name"]: row for row in facts["by"][kind]}


@contextlib.contextmanager
def client_log(home: Path, path: Path, *options: object) -> Iterator[Callable[[], list[str]]]:
    """Run `keelfs client log`, and yield a function that returns the complete lines that it has printed so far."""
    out, err = home / "log.out", home / "log.err"
    with open(os.devnull, "rb") as devnull, out.open("wb") as lines, err.open("wb") as messages:
        words = [str(word) for word in ("client", "log", path, *options)]
        process = zygote().start(words, os.environ, "", (devnull.fileno(), lines.fileno(), messages.fileno()))
    try:
        wait_for(lambda: "Ctrl-C" in err.read_text(), "keelfs client log to begin")
        yield lambda: out.read_text().split("\n")[:-1]
    finally:
        process.send_signal(15)
        process.wait(DEADLINE_S)


@contextlib.contextmanager
def running(*command: object) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(scope="module", params=["kernel", "pyfuse3"])
def mount(cluster: Cluster, request: pytest.FixtureRequest) -> tuple[Path, str]:
    """A mount with each driver, and the address of its metrics."""
    if request.param == "pyfuse3":
        pytest.importorskip("pyfuse3")
    address = f"127.0.0.1:{free_port_pair()}"
    return cluster.mount(request.param, "--driver", request.param, "--metrics", address), address


@pytest.mark.full
def test_the_report_and_metrics_of_a_mount_count_operations_and_bytes_exactly(mount: tuple[Path, str]) -> None:
    path, address = mount
    before = report_of(path)
    (here := path / f"counted-{path.name}").mkdir()
    for number in range(200):
        (here / str(number)).touch()
    with (here / "big").open("wb") as file:
        file.write(bytes(1 << 20))
        os.fsync(file)
    fd = os.open(here / "big", os.O_RDONLY)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    assert len(os.read(fd, 2 << 20)) == 1 << 20
    os.close(fd)
    report = report_of(here / "not/there")
    assert (report.version, report.host, report.mountpoint) == (__version__, socket.gethostname(), str(path))
    assert sum(report.operations["create"].counts) - sum(before.operations["create"].counts) == 201
    assert (report.written_bytes - before.written_bytes, report.read_bytes - before.read_bytes) == (1 << 20, 1 << 20)
    assert (report.errors, report.dirty_bytes, report.store_errors) == (0, 0, {})
    assert min(report.meta.sum_s, report.store["put"].sum_s, report.cache_hits["metadata"], report.rss_bytes, report.cpu_s) > 0
    assert "lock" not in report.operations
    assert scrape_at(address).rows() == documented("Every process", "A mount")
    metrics = scrape(address)
    assert metrics['keelfs_mount_operation_duration_seconds_count{operation="create"}'] == sum(
        report.operations["create"].counts
    )
    assert metrics['keelfs_mount_store_errors_total{operation="put"}'] == 0
    assert (metrics["keelfs_mount_connected"], metrics["keelfs_mount_written_bytes_total"]) == (1, report.written_bytes)


@pytest.mark.full
def test_client_log_shows_every_operation_with_its_path(mount: tuple[Path, str], home: Path) -> None:
    path = mount[0]
    (here := path / f"logged-{path.name}").mkdir()
    (here / "older").write_text("from before the log")
    with client_log(home, path, "--json", "--path", here) as lines:
        (path / f"{here.name}-not").mkdir()
        for number in range(100):
            (here / str(number)).write_text("12345")
        (here / "0").rename(here / "new")
        os.setxattr(here / "older", "user.x", b"1")
        with pytest.raises(OSError, match="not empty"):
            here.rmdir()
        wait_for(lambda: any('"rmdir"' in line for line in lines()), "the last operation")
    records = [json.loads(line) for line in lines()]
    summaries = {
        (record["operation"], record["result"], os.path.relpath(record["path"], here), record["target"], record["bytes"])
        for record in records
    }
    assert summaries >= {("write", "ok", str(number), "", 5) for number in range(100)}
    assert summaries >= {("lookup", "ENOENT", "7", "", 0), ("rename", "ok", "0", f"{here}/new", 0)}
    assert summaries >= {("setxattr", "ok", "older", "", 0), ("rmdir", "ENOTEMPTY", ".", "", 0)}
    assert not any(record["operation"] == "mkdir" for record in records)
    assert {(record["pid"], record["uid"]) for record in records if record["operation"] == "create"} == {(os.getpid(), 0)}


def test_client_log_shows_the_target_of_a_rename_into_the_root(mount: tuple[Path, str], home: Path) -> None:
    """The root is a special case, because the kernel's node ID for it is not its inode number."""
    path = mount[0]
    (old := path / f"old-{path.name}").touch()
    with client_log(home, path, "--json", "--operation", "rename") as lines:
        new = old.rename(path / f"new-{path.name}")
        wait_for(lambda: any('"ok"' in line for line in lines()), "the rename")
    assert json.loads(lines()[-1])["target"] == str(new)


@pytest.mark.full
def test_top_names_the_user_and_the_job(here: Path) -> None:
    script = ["/bin/sh", "-c", 'while read -r line; do test -e "$0/$((n += 1))"; done', here]
    with subprocess.Popen(script, user=NOBODY, env={"SLURM_JOB_ID": "4711"}, stdin=subprocess.PIPE, bufsize=0) as job:

        def is_named() -> bool:
            job.stdin.write(b"work\n")
            return "\nnobody, job 4711 " in keelfs("top", here, "--once").stdout

        wait_for(is_named, "the job in the view", every_s=1)


def test_log_and_profile_apply_filters_and_escape_hostile_names(cluster: Cluster, here: Path, home: Path) -> None:
    here.chmod(0o777)
    with client_log(home, cluster.mountpoint, "--operation", "create", "--user", NOBODY, "--count", 1) as lines:
        (here / "of-root").touch()
        subprocess.run(["sh", "-c", ': > "$0"', here / "\x1b[2J\n\udcff"], user=NOBODY, check=True)
        wait_for(lines, "a line")
    (line,) = lines()
    assert line.split()[3:5] == ["create", "ok"]
    assert line.endswith(f"nobody   {here}/\\x1b[2J\\n\\udcff")
    assert list(rows(profile(here, "--user", "nobody", "--operation", "create,link"), "user")) == ["nobody"]
    assert "/\\x1b[2J\\n" in keelfs("client", "profile", here, "--seconds", 600, "--limit", 1000).stdout
    for wrong in (("--operation", "creat"), ("--user", "no such user"), ("--slower-than", "soon"), ("--path", "/etc")):
        assert keelfs("client", "profile", here, *wrong, check=False).returncode == 2


@pytest.mark.full
def test_a_profile_includes_exited_processes_and_deleted_files(cluster: Cluster, here: Path) -> None:
    work = "import os\nfor n in range(300): open(f'f{n}', 'w').write('x'); os.unlink(f'f{n}')"
    subprocess.run([sys.executable, "-Ic", work], cwd=here, check=True)
    facts = profile(cluster.mountpoint, "--operation", "write", "--by", "process", "--by", "directory", "--by", "user")
    assert (facts["estimated"], facts["total"]["count"]) == (True, 300)
    assert [list(rows(facts, kind)) for kind in facts["by"]] == [[os.path.basename(sys.executable)], [str(here)], ["root"]]


@pytest.mark.full
def test_log_and_profile_show_a_request_that_waits_for_the_server(cluster: Cluster, here: Path, home: Path) -> None:
    (here / "f").touch()
    cluster.freeze("n1")
    try:
        with running("dd", "if=/dev/zero", f"of={here}/f", "count=1", "conv=fsync", "status=none") as dd:
            with client_log(home, here, "--slower-than", "1s", "--process", dd.pid) as lines:
                wait_for(lines, "the hanging request")
            assert f" waiting dd[{dd.pid}]" in lines()[0]
            total = profile(here, "--process", "dd")["total"]
            assert (total["waiting"], total["meta_s"] >= 1, total["store_s"]) == (1, True, 0)
            assert report_of(here).longest_wait_ms >= 1000
            cluster.thaw("n1")
    finally:
        cluster.thaw("n1")


@pytest.mark.full
def test_store_errors_are_reported_while_the_mount_still_retries(cluster: Cluster, moto: int) -> None:
    with contextlib.ExitStack() as stack:
        proxy = stack.enter_context(Proxy(moto))
        bucket = stack.enter_context(contextlib.closing(Bucket(moto, proxy.port)))
        cluster.env |= bucket.env
        cluster.keelfs("format", cluster.url_of("s3"), "--store", bucket.url)
        path = cluster.mount("s3", url=cluster.url_of("s3"))
        proxy.off()
        with running("dd", "if=/dev/zero", f"of={path}/f", "bs=1M", "count=1", "conv=fsync", "status=none") as dd:
            wait_for(lambda: report_of(path).store_errors["put"] >= 2, "two failed attempts", every_s=0.1)
            report, fsync = report_of(path), profile(path, "--operation", "fsync")["total"]
            assert (report.errors, report.dirty_bytes >= 1 << 20, report.longest_store_wait_ms >= 50) == (0, True, True)
            assert (fsync["waiting"], fsync["store_s"] >= 0.05) == (1, True)
            proxy.on()
            assert dd.wait(DEADLINE_S) == 0
        assert (report_of(path).longest_store_wait_ms, report_of(path).store_retries > 0) == (0, True)
        cluster.unmount("s3")


def test_the_statistics_socket_refuses_other_users_even_with_mode_666(cluster: Cluster) -> None:
    path = statistics_socket_path(cluster.mountpoint)
    assert path.stat().st_mode & 0o777 == 0o600
    script = (
        f"import os, socket; os.setuid({NOBODY}); line = socket.socket(socket.AF_UNIX); line.connect({str(path)!r})\n"
        """try: line.sendall(b'{"ask": "report"}\\n'); print(len(line.recv(100)))\nexcept ConnectionError: print(0)"""
    )
    path.chmod(0o666)
    try:
        assert subprocess.run([sys.executable, "-Ic", script], capture_output=True, check=True).stdout == b"0\n"
    finally:
        path.chmod(0o600)


def test_root_but_no_other_user_can_read_the_statistics_of_a_users_mount(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    user, mountpoint = 1_000_000 + os.getpid(), Path("/mnt/theirs")
    monkeypatch.setattr(live_statistics, "mount_of", lambda path: MountTableEntry(mountpoint, "", user=user))
    user_dir = Path(f"/tmp/keelfs-{user}")
    user_dir.mkdir()
    try:
        statistics_socket_path(mountpoint, user_dir).symlink_to(statistics_socket_path(cluster.mountpoint))
        with pytest.raises(ClientError, match="offers no statistics"):  # not trusted until the user owns it
            report_of(mountpoint)
        os.chown(user_dir, user, user)
        assert report_of(mountpoint).version == __version__
    finally:
        shutil.rmtree(user_dir)
    monkeypatch.setattr(os, "geteuid", lambda: NOBODY)
    with pytest.raises(ClientError, match="run the command as that user"):
        report_of(mountpoint)
    monkeypatch.undo()


@pytest.mark.full
def test_client_log_explains_that_statistics_are_disabled(
    cluster: Cluster, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(cluster.env, "KEELFS_STATISTICS", "0")
    address = f"127.0.0.1:{free_port_pair()}"
    path = cluster.mount("silent", "--metrics", address)
    (path / "works").write_text("yes")
    assert not any("duration" in name for name in scrape(address))
    process = keelfs("client", "log", path, check=False)
    assert (process.returncode, "KEELFS_STATISTICS=0" in process.stderr) == (11, True)
    with pytest.raises(ClientError, match="not on a KeelFS mount"):
        report_of(home)
    cluster.unmount("silent")


# --- tracing


@contextlib.contextmanager
def collector() -> Iterator[tuple[str, list[Any]]]:
    """Run an OTLP/HTTP receiver. Yield its URL and the list of the ResourceSpans that it receives."""
    messages = pytest.importorskip("opentelemetry.proto.collector.trace.v1.trace_service_pb2")
    received: list[Any] = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            if self.path == "/v1/traces":
                received.extend(messages.ExportTraceServiceRequest.FromString(body).resource_spans)
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", received
        finally:
            server.shutdown()


def values(attributes: Any) -> dict[str, Any]:
    return {attribute.key: attribute.value.string_value or attribute.value.int_value for attribute in attributes}


def test_slow_operations_are_traced_and_a_dead_collector_is_harmless(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with collector() as (url, received):
        variables = {"EXPORTER_OTLP_ENDPOINT": url, "BSP_SCHEDULE_DELAY": "20", "SERVICE_NAME": "ours"}
        for name, value in (variables | {"EXPORTER_OTLP_TIMEOUT": "1"}).items():
            monkeypatch.setitem(cluster.env, f"OTEL_{name}", value)
        path = cluster.mount("traced", "--trace-slow", "300ms", "-o", "dirsync")

        def thaw_soon() -> None:
            try:
                wait_for(lambda: report_of(path).longest_wait_ms > 300, "a slow fsync", every_s=0.05)
            finally:
                cluster.thaw("n1")

        def slow_fsync(name: str) -> None:
            """Make a slow fsync.

            It runs in this thread, because the mount cannot find the process of a thread that exits right after the call.
            """
            with (path / name).open("wb", buffering=0) as file, ThreadPoolExecutor(1) as other:
                file.write(bytes(100_000))
                cluster.freeze("n1")
                thawing = other.submit(thaw_soon)
                os.fsync(file)
                thawing.result()

        def spans() -> list[Any]:
            return [span for resource in received for scope in resource.scope_spans for span in scope.spans]

        slow_fsync("slow\udcff")
        wait_for(lambda: any(span.name == "fsync" for span in spans()), "the trace")
    (fsync,) = (span for span in spans() if span.name == "fsync")
    assert values(fsync.attributes).items() >= {"file.path": f"{path}/slow\\udcff", "process.pid": os.getpid()}.items()
    assert values(received[0].resource.attributes).items() >= {"service.name": "ours", "keelfs.volume": "test"}.items()
    assert [span.name for span in spans() if span.parent_span_id == fsync.span_id] == ["object store", "metadata service"]
    assert all(span.end_time_unix_nano - span.start_time_unix_nano >= 3e8 for span in spans() if not span.parent_span_id)
    slow_fsync("lost")
    wait_for(lambda: "the collector does not accept traces" in cluster.log("traced"), "a warning")
    cluster.unmount("traced")


@pytest.mark.full
async def test_only_the_slowest_of_many_operations_are_traced() -> None:
    pytest.importorskip("opentelemetry.sdk")
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    from keelfs.client.statistics.operation_log import LoggedOperation, OperationBatch
    from keelfs.metrics.tracing import Spans

    provider = TracerProvider(shutdown_on_exit=False)
    exported = InMemorySpanExporter()
    times = iter((1.1, 1.9, 2.0))
    provider.add_span_processor(SimpleSpanProcessor(exported))
    spans = Spans(provider.get_tracer("test"), lambda: next(times))
    batch = OperationBatch(
        [LoggedOperation(1, str(seconds), "EIO", seconds, 0, 0, 0, "", None, "/f", "", 0) for seconds in range(100)]
    )
    for _ in range(3):
        await spans.take(batch)
    assert [span.name for span in exported.get_finished_spans()] == [str(seconds) for seconds in range(99, 89, -1)] * 2
    assert not any(span.status.is_ok for span in exported.get_finished_spans())
