"""A toy file system on a real mount, served by a thread of the test's own process.

A Python timeout cannot interrupt a test that blocks in the kernel, so a watchdog aborts the FUSE connection. Every system call
on the mount then fails at once.

Only child processes may touch a memory map of a file on the mount. A page fault in this process would hold the GIL, so the
server thread could never answer it.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import tempfile
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from keelfs.fuseclient.kernel.loop import KernelDriver
from keelfs.fuseclient.kernel.mount import KernelMount, MountOptions, mount
from keelfs.fuseclient.kernel.negotiation import DriverOptions
from tests.kit.client.toy_filesystem import ToyFilesystem

WATCHDOG_S = 180.0
DEADLINE_S = 60.0


class LiveMount:
    """A mounted toy file system. The test's thread uses `path`; the driver and the toy run on the server thread's
    event loop.
    """

    def __init__(
        self, path: Path, toy: ToyFilesystem, options: DriverOptions, mount_options: MountOptions, uvloop: bool
    ) -> None:
        self.path = path
        self.toy = toy
        self.driver: KernelDriver | None = None
        self.mounted: KernelMount = mount(path, mount_options)
        self.failure: BaseException | None = None
        self._options = options
        self._uvloop = uvloop
        self._up = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._watchdog = threading.Timer(WATCHDOG_S, self.abort)
        self._watchdog.daemon = True
        self._watchdog.start()
        self._thread.start()
        assert self._up.wait(DEADLINE_S), "INIT was not answered"

    def _serve(self) -> None:
        async def main() -> None:
            self.loop = asyncio.get_running_loop()
            self.driver = KernelDriver(self.mounted.fd, self.toy, self._options, mount=self.mounted)
            serving = asyncio.ensure_future(self.driver.serve())
            await self.driver.ready.wait()
            self.mounted.set_read_ahead()
            self._up.set()
            await serving

        try:
            if self._uvloop:
                import uvloop

                uvloop.run(main())
            else:
                asyncio.run(main())
        except BaseException as failure:
            self.failure = failure

    @property
    def is_served(self) -> bool:
        return self._thread.is_alive()

    def stats(self) -> dict[str, int]:
        assert self.driver is not None
        return self.driver.stats()

    def on_loop(self, call: Callable[[], Any]) -> Any:
        async def run() -> Any:
            return call()

        return self.await_on_loop(run())

    def await_on_loop(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(DEADLINE_S)

    def abort(self) -> None:
        """Abort the FUSE connection through the control file system.

        That file system might not be mounted, so mount it in a temporary directory. This uses no child process, which would
        deadlock: the child would close inherited files on the mount and wait for this process to answer, while this process
        waits for the child.
        """
        assert self.mounted.device is not None
        libc = ctypes.CDLL(None, use_errno=True)
        with tempfile.TemporaryDirectory() as control:
            mountpoint = os.fsencode(control)
            assert libc.mount(b"none", mountpoint, b"fusectl", 0, None) == 0, os.strerror(ctypes.get_errno())
            try:
                (Path(control) / self.mounted.device.split(":")[1] / "abort").write_text("1")
            finally:
                assert libc.umount2(mountpoint, 0) == 0, os.strerror(ctypes.get_errno())

    def close(self) -> None:
        if self._thread.is_alive():
            self.loop.call_soon_threadsafe(self.toy.unhang)
        self.mounted.unmount()
        self._thread.join(2)
        if self._thread.is_alive():  # a failed test left a file open
            self.abort()
            self._thread.join(DEADLINE_S)
        self._watchdog.cancel()
        self.mounted.close()
        assert not self._thread.is_alive(), "the driver did not end with the mount"
        if self.failure is not None:
            raise self.failure
