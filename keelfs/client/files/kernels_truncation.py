"""Recognizes the truncation that the kernel makes after a failed direct write, on a mount that cannot see the program.

Its size is always the kernel's cached one. fuseclient/kernel/truncations.py refuses it.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable

from keelfs.client.files.kernel_file import KernelFile
from keelfs.client.files.open_files import DIRECT_IO, OpenFile


def is_suspect(file: OpenFile, flags: int, size: int, has_failed_write: bool) -> bool | Awaitable[bool]:
    """Return whether a truncation to `size` through a handle with these flags may be the kernel's."""
    in_kernel = file.in_kernel
    if in_kernel is None:
        return has_failed_write
    if not in_kernel.may_have_size(size, file.size):
        return False
    if flags & DIRECT_IO:
        # Unlike ftruncate(2), an uncached write sends no GETXATTR. But a program may have sent one itself, and an earlier
        # worker may have got it.
        is_failure = has_failed_write or not in_kernel.is_announced
        return _is_kernels_size(in_kernel, size, default=True) if is_failure and in_kernel.is_inherited else is_failure
    # F_SETFL sets O_DIRECT without a request. But programs that write in place do repeat a size, after others have written
    # beyond it. And emptying a log must work, even if the kernel takes it for empty.
    is_outdated = file.has_other_appenders and (in_kernel.ceiling in (None, size) or in_kernel.last_size == size)
    is_failure = has_failed_write or (is_outdated and bool(size or flags & os.O_DIRECT))
    if flags & os.O_DIRECT and (file.stale or size != file.size):  # here the two look the same
        return _is_kernels_size(in_kernel, size, default=is_failure or in_kernel.is_likely_size(size))
    return is_failure


async def _is_kernels_size(in_kernel: KernelFile, size: int, *, default: bool) -> bool:
    """Ask the kernel, which may have ignored the last size that it was sent. A sidecar cannot, and gets the `default`."""
    kernel_size = await in_kernel.ask_for_size()
    return default if kernel_size is None else size == kernel_size
