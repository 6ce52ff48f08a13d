"""A stand-in for S3 in a process of its own. It has storage classes, and restores archived objects at once.

A thread in the test's process would deadlock if the test waited for the mount while holding the GIL, as in a page fault.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.kit.stores.fake_store import Call
from tests.kit.stores.object_servers import CREDENTIALS, Processes
from tests.kit.stores.strict_s3 import StrictS3, place
from tests.kit.waiting import wait_for

#: Options of `keelfs volume set`. These classes have no minimum duration, and even the smallest object is worth a move.
PRICES: Final = ("--price=STANDARD=1000000", "--price=WARM=100000", "--price=COLD=10000")
#: The bucket refuses all requests while its `home` has a file of this name.
OUTAGE: Final = "bucket.outage"


@contextlib.contextmanager
def bucket_with_classes(home: Path) -> Iterator[str]:
    """Run the server, and yield the URL of its bucket. Meanwhile this process has the keys in its environment."""
    with Processes(home) as servers, pytest.MonkeyPatch.context() as patch:
        for name, value in CREDENTIALS.items():
            patch.setenv(name, value)
        servers.spawn(sys.executable, "-m", __name__, str(url_file := home / "bucket.url"))
        yield wait_for(lambda: url_file.read_text() if url_file.exists() else "", "the store to start")


def _on_request(call: Call) -> None:
    call.server.seen.clear()  # a run may take hours
    if Path(sys.argv[1]).with_name(OUTAGE).exists():
        call.refuse(503, "ServiceUnavailable")


if __name__ == "__main__":
    server = StrictS3()
    server.bucket.restores_at_once = True
    server.fault = _on_request
    Path(sys.argv[1]).write_text(place(server))
    server.serve_forever()
