"""Rules for a running mount."""

from __future__ import annotations

import errno
import os
from typing import Final

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.verdict import Verdicts, ok, problem, warning
from keelfs.base.console import command
from keelfs.base.wording import counted, size_text

_WAIT_MAX_MS: Final = 10_000  # longer than a failover or a recall
_CAUSE_ADVICE: Final = "Look for the cause under `cluster` and `store`, which are checked if you name the mountpoint"


def alive(fact: facts.Liveness) -> Verdicts:
    remount = f"{command('umount', fact.mountpoint)} && {command('mount', '-d', fact.url, fact.mountpoint)}"
    if fact.errno == 0:
        yield ok(f"answers; {fact.url}")
    elif fact.errno is None and fact.is_stopped:
        yield problem(f"hangs, because process {fact.pid} is stopped", f"kill -CONT {fact.pid}")
    elif fact.errno is None and fact.reports:
        yield problem("its process is running, but waits for the metadata service", f"keep it running. {_CAUSE_ADVICE}")
    elif fact.errno is None:
        abort = f"echo 1 > /sys/fs/fuse/connections/{fact.connection}/abort"
        yield problem(
            "hangs", f"its log may say what it waits for. As a last resort, which loses unsynced data: {abort}; {remount}"
        )
    elif fact.errno in (errno.ENOTCONN, errno.ECONNABORTED):
        yield problem("is dead: its process has exited", f"mount it again, with its previous options: {remount}")
    elif fact.errno == errno.EACCES:
        yield problem("denies all access", "its grant, certificate or token is no longer valid; its log says which")
    else:
        yield problem(f"answers with an error: {os.strerror(fact.errno)}", f"its log says why; then: {remount}")


def connected(fact: facts.MountState) -> Verdicts:
    if fact.connected:
        yield ok("connected to the metadata service")
    else:
        yield problem("not connected to the metadata service", f"keep it running: it reconnects by itself. {_CAUSE_ADVICE}")


def unstored(fact: facts.MountState) -> Verdicts:
    text = f"{size_text(fact.dirty_bytes)} of data and {counted(fact.journal_changes, 'change', 'changes')} are not stored yet"
    advice = f"do not kill the mount: it keeps trying. {_CAUSE_ADVICE}"
    if fact.longest_store_wait_ms > _WAIT_MAX_MS:
        yield problem(f"a request to the object store has waited for {fact.longest_store_wait_ms // 1000} s; {text}", advice)
    elif not fact.dirty_bytes and not fact.journal_changes:
        yield ok("everything is stored")
    else:
        yield ok(text) if fact.connected else warning(text, advice)


def requests(fact: facts.MountState) -> Verdicts:
    if fact.longest_wait_ms > _WAIT_MAX_MS:
        waiting = counted(fact.requests_waiting, "request waits", "requests wait")
        yield problem(f"{waiting}, the oldest for {fact.longest_wait_ms // 1000} s", f"keep it running. {_CAUSE_ADVICE}")
    elif fact.errors:
        yield warning(f"{counted(fact.errors, 'request has', 'requests have')} failed with EIO", "the mount's log says why")
    else:
        yield ok("no request hangs, and none has failed with EIO")


def version(fact: facts.MountState) -> Verdicts:
    if fact.version == fact.own_version:
        yield ok(fact.version)
    else:
        yield warning(f"the mount runs {fact.version}, and this command is {fact.own_version}", "unmount, and mount again")
