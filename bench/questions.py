"""Measures how long admin commands and dashboard pages take."""

from __future__ import annotations

import http.client
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import count
from typing import Final
from urllib.parse import urlencode

from bench.programs import BenchError
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.local_plan import LocalPlan
from keelfs.admin.node.processes import stop_child
from keelfs.base.background import spawn
from keelfs.dashboard.logins import sign_login
from keelfs.dashboard.pages import PAGES

#: The dashboard pages to time. /session would need a session's number, and /kubernetes a Kubernetes cluster.
PAGE_PATHS: Final = [page.path for page in PAGES if page.path not in ("/session", "/kubernetes")]


def _options(plan: LocalPlan) -> list[str]:
    tls = plan.client_tls
    return [f"--tls-ca={tls.ca}", f"--tls-cert={tls.cert}", f"--tls-key={tls.key}"]


def command_s(plan: LocalPlan, *words: str) -> float:
    began_s = time.monotonic()
    process = subprocess.run([sys.executable, "-m", "keelfs", *words, *_options(plan)], capture_output=True, check=False)
    if process.returncode:
        raise BenchError(f"keelfs {words[0]} has failed: {(process.stderr or process.stdout)[-500:]!r}")
    return time.monotonic() - began_s


@contextmanager
def dashboard(plan: LocalPlan, volume: str) -> Iterator[Callable[[str], float]]:
    """Run a dashboard, and yield a function that times a page.

    Each call logs in again, because results are cached per login.
    """
    port = free_ports(1, 1)[0]
    words = ["cluster", "dashboard", plan.authority, "--listen", f"127.0.0.1:{port}", *_options(plan)]
    ages_s = count()

    def page_s(path: str) -> float:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as browser:
            form = urlencode({"token": sign_login(plan.client_tls, time.time() - next(ages_s), actions=False)})
            browser.request("POST", "/login", form, {"Origin": f"http://127.0.0.1:{port}"})
            with browser.getresponse() as reply:
                cookie = reply.headers.get("Set-Cookie", "").partition(";")[0]
                reply.read()
            began_s = time.monotonic()
            browser.request("GET", f"{path}?volume={volume}", headers={"Cookie": cookie})
            with browser.getresponse() as reply:
                body = reply.read()
        if reply.status != http.HTTPStatus.OK or b"Not available" in body or b"page is missing" in body:
            raise BenchError(f"the page {path} is incomplete, with status {reply.status}")
        return time.monotonic() - began_s

    child = spawn(words, plan.directory / "dashboard.log")
    try:
        yield page_s
    finally:
        stop_child(child)
