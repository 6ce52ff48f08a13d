"""What one round runs on. Each service starts when a part first needs it."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import ExitStack
from functools import cached_property, partial
from pathlib import Path
from typing import Final

from obstore.store import S3Store

from bench.interfaces.samples import Files
from bench.processes import match_priority
from bench.programs import is_listening, spawn, stop, wait_until
from bench.systems import JuiceFS, KeelFS3, Setup

KEELFS_COMMAND: Final = (sys.executable, "-P", "-m", "keelfs")
BUCKET: Final = "bench"


class Site:
    def __init__(
        self, stack: ExitStack, setup: Setup, inputs: Mapping[str, Files], scale: float, mount_options: tuple[str, ...]
    ) -> None:
        self.stack = stack
        self.setup = setup
        self.inputs = inputs  # by size
        self.scale = scale
        self._mount_options = mount_options
        self.endpoint = f"http://{setup.store}"

    @cached_property
    def keelfs(self) -> KeelFS3:
        system = KeelFS3("keelfs", self.setup)
        system.mount_options = self._mount_options
        return system.started(self.stack)

    @cached_property
    def juicefs(self) -> JuiceFS:
        return JuiceFS("juicefs", self.setup).started(self.stack)

    def objects(self, prefix: str) -> S3Store:
        """Open a prefix of MinIO's bucket."""
        return S3Store(BUCKET, prefix=prefix, endpoint=self.endpoint, client_options={"allow_http": True})

    def new_path(self, name: str) -> Path:
        return self.setup.home / name

    def serve(self, stack: ExitStack, command: list[str], port: int) -> None:
        """Run a server until `stack` closes."""
        log = self.new_path(f"{port}.log")
        stack.callback(stop, [child := spawn(command, log)])
        wait_until(partial(is_listening, port), f"nothing listens on port {port}", log)
        match_priority(child.pid)
