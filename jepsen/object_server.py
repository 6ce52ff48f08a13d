"""The object store as a server that can be ill: moto's S3, and in front of it what the harness wants to go wrong.

    python -m jepsen.object_server --address A --port P --trouble FILE     a process on a host of the lab

FILE names the trouble, and is empty when there is none; beside it, FILE.met has a byte for each request that met it.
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
_LOOK_S: Final = 0.05
_SLOW_DOWN: Final = b"<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"


class ObjectServer:
    """The harness's end. `url`: of the store, for a volume."""

    def __init__(self, home: Path, prefix: Sequence[str], address: str) -> None:
        # Of this process, and of all that it starts from now on.
        os.environ.update(_CREDENTIALS)
        self._trouble = home / "trouble"
        self._trouble.touch()
        self._met = home / "trouble.met"
        self._met.touch()
        self._at = f"http://{address}:{PORT}"
        self.url = f"s3://{_BUCKET}?endpoint={self._at}"
        words = ["--address", address, "--port", PORT, "--trouble", self._trouble]
        self._program = Program(words, home / "store.log", prefix=prefix, module=("-m", "jepsen.object_server"))

    def start(self) -> None:
        """With an empty bucket. Raises ProgramError, OSError."""
        self._program.start()
        with urllib.request.urlopen(urllib.request.Request(f"{self._at}/{_BUCKET}", method="PUT"), timeout=60):
            pass

    def stop(self) -> None:
        self._program.kill()

    def trouble(self, kind: str) -> None:
        """From now on; "" ends it."""
        beside = self._trouble.with_suffix(".new")
        beside.write_text(kind)
        beside.rename(self._trouble)

    @property
    def met(self) -> int:
        """How many requests have met trouble so far."""
        return self._met.stat().st_size


class Troubled:
    """moto's application behind the trouble."""

    def __init__(self, app: App, trouble: Path) -> None:
        self._app = app
        self._file = trouble
        self._met = os.open(trouble.with_suffix(".met"), os.O_WRONLY | os.O_APPEND)
        self._rng = random.Random()

    def __call__(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        kind = self._file.read_text()
        if not kind or (kind in (ERRORS, BROKEN) and self._rng.random() < 0.5):
            return self._app(environ, start_response)
        os.write(self._met, b".")
        if kind == LATE:
            time.sleep(self._rng.random() * _LATE_S)
        while kind == STALLS and self._file.read_text() == STALLS:
            time.sleep(_LOOK_S)
        if kind not in (ERRORS, BROKEN):
            return self._app(environ, start_response)
        if self._rng.random() < 0.5:  # it is done, and nobody is told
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
    app = Troubled(DomainDispatcherApplication(create_backend_app), options.trouble)
    server = make_server(options.address, options.port, app, threaded=True)
    os.write(options.ready_fd, b"ready\n")
    os.close(options.ready_fd)
    server.serve_forever()


if __name__ == "__main__":
    main()
