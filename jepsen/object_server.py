"""An S3 server with fault injection: moto behind a WSGI middleware. It runs on a host of the lab:

    python -m jepsen.object_server --address A --port P --trouble FILE

FILE contains the name of the current fault, or is empty. FILE.met grows by one byte for each affected request.
"""

from __future__ import annotations

import argparse
import os
import random
import socket
import time
import urllib.request
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final

from jepsen.programs import Program

#: A WSGI application.
App = Callable[[dict[str, Any], Any], Iterable[bytes]]

ERRORS: Final = "errors"
LATE: Final = "late"
STALLS: Final = "stalls"
BROKEN: Final = "broken"
PORT: Final = 9000
_BUCKET: Final = "lab"
_CREDENTIALS: Final = {"AWS_ACCESS_KEY_ID": "lab", "AWS_SECRET_ACCESS_KEY": "lab", "AWS_EC2_METADATA_DISABLED": "true"}
_LATE_S: Final = 1.5
_POLL_S: Final = 0.05
_SLOW_DOWN: Final = b"<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"


class ObjectServer:
    """The harness's handle on the server process. `url` is the store's URL for a volume."""

    def __init__(self, home: Path, prefix: Sequence[str], address: str) -> None:
        # All processes that are started later inherit these credentials.
        os.environ.update(_CREDENTIALS)
        self._fault_file = home / "trouble"
        self._fault_file.touch()
        self._counter_file = home / "trouble.met"
        self._counter_file.touch()
        self._endpoint = f"http://{address}:{PORT}"
        self.url = f"s3://{_BUCKET}?endpoint={self._endpoint}"
        arguments = ["--address", address, "--port", PORT, "--trouble", self._fault_file]
        self._program = Program(arguments, home / "store.log", prefix=prefix, module=("-m", "jepsen.object_server"))

    def start(self) -> None:
        """Start the server and create an empty bucket. Raises ProgramError, OSError."""
        self._program.start()
        with urllib.request.urlopen(urllib.request.Request(f"{self._endpoint}/{_BUCKET}", method="PUT"), timeout=60):
            pass

    def stop(self) -> None:
        self._program.kill()

    def set_fault(self, kind: str) -> None:
        """Inject this kind of fault from now on, or none if `kind` is ""."""
        temporary = self._fault_file.with_suffix(".new")
        temporary.write_text(kind)
        temporary.rename(self._fault_file)

    @property
    def affected_requests(self) -> int:
        """The number of requests that faults have affected so far."""
        return self._counter_file.stat().st_size


class FaultInjector:
    """WSGI middleware that injects the fault named in `fault_file`."""

    def __init__(self, app: App, fault_file: Path) -> None:
        self._app = app
        self._file = fault_file
        self._counter_file = os.open(fault_file.with_suffix(".met"), os.O_WRONLY | os.O_APPEND)
        self._rng = random.Random()

    def __call__(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        kind = self._file.read_text()
        if not kind or (kind in (ERRORS, BROKEN) and self._rng.random() < 0.5):
            return self._app(environ, start_response)
        os.write(self._counter_file, b".")
        if kind == LATE:
            time.sleep(self._rng.random() * _LATE_S)
        while kind == STALLS and self._file.read_text() == STALLS:
            time.sleep(_POLL_S)
        if kind not in (ERRORS, BROKEN):
            return self._app(environ, start_response)
        if self._rng.random() < 0.5:  # execute the request, but discard its response
            b"".join(self._app(environ, lambda *_: None))
        if kind == BROKEN:
            environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
        start_response("503 Slow Down", [("Content-Type", "application/xml"), ("Content-Length", str(len(_SLOW_DOWN)))])
        return [_SLOW_DOWN]


def main() -> None:
    from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
    from werkzeug.serving import make_server

    parser = argparse.ArgumentParser(prog="python -m jepsen.object_server")
    parser.add_argument("--address", required=True)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--trouble", type=Path, required=True)
    parser.add_argument("--ready-fd", type=int, required=True)
    options = parser.parse_args()
    app = FaultInjector(DomainDispatcherApplication(create_backend_app), options.trouble)
    server = make_server(options.address, options.port, app, threaded=True)
    os.write(options.ready_fd, b"ready\n")
    os.close(options.ready_fd)
    server.serve_forever()


if __name__ == "__main__":
    main()
