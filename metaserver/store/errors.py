"""Errors of the store, divided by what the caller can do about them.

A caller's mistake (a key of 0 or 512 bytes, freezing twice) is a bug, and stops the process. It raises ValueError or
RuntimeError instead.
"""

from __future__ import annotations


class StoreError(Exception):
    """The base class, also raised directly for an unrecoverable failure of the disk or of LMDB. The node must then stop."""


class StoreFull(StoreError):
    """There is no space for the checkpoint. Nothing is lost or changed: the layers stay in memory and in the log. Try again
    when there is space."""


class StoreCorrupt(StoreError):
    """The files are damaged or are not a store. Never retried, and never repaired by guessing."""


class StoreVersion(StoreError):
    """The files are intact but of a format that this release cannot read."""


class StoreBusy(StoreError):
    """Another process, or another object in this one, has the store open for writing."""


class StoreClosed(StoreError):
    """The view was closed: it lived too long, the state was replaced, or the store is being closed. Take a new one."""


class StoreDenied(StoreError):
    """The operating system does not let this user read or write the files."""


class StoreMissing(StoreError):
    """The directory has no store, and the caller did not ask to create one."""


class WouldBlock(StoreError):
    """A nonblocking read needs a page that might not be in memory."""
