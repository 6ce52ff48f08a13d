"""Helpers for work on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterable

T = TypeVar("T")


async def cancel_all(tasks: Iterable[asyncio.Task[Any] | None]) -> None:
    """Cancel the tasks, and wait until they have ended. Their errors are dropped."""
    cancelled = [task for task in tasks if task is not None]
    for task in cancelled:
        task.cancel()
    await asyncio.gather(*cancelled, return_exceptions=True)


async def result_of(found: T | Awaitable[T]) -> T:
    """For calls that return their result at once if they need not wait."""
    return await found if isinstance(found, Awaitable) else found
