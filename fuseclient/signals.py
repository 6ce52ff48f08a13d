"""Signal handling of a mount (docs/reference/commands.md).

A terminal or a job's scheduler signals every process that it has started, a mount included. A signal that killed the mount
would lose the files that programs have closed and that are not stored yet.

A batch job may react to SIGTERM by writing a last checkpoint. So a mount that runs inside a job blocks the signals that would
make it exit (`stopping`). A thread receives these signals, and raises them again when the job's programs have exited.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from typing import Final

from keelfs.base.process_ids import id_in_proc
from keelfs.fuseclient.job import BatchJob, JobProcess, lineage, own_job, running

#: Sent between the processes of one mount. Linux does not use this signal, and schedulers have no name for it.
OWN_SIGNAL: Final = signal.SIGSTKFLT
#: Signals that a mount ignores. Users can have a scheduler send any signal to warn of a job's time limit. SIGTSTP, SIGTTIN and
#: SIGTTOU are included because a suspended mount would block all programs that use it.
_IGNORED: Final = (
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU, signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGIO),
    *(signal.SIGPWR, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, *range(signal.SIGRTMIN, signal.SIGRTMAX + 1)),
)
_IGNORED_BITS: Final[int] = sum(1 << number - 1 for number in _IGNORED)
_POLL_S: Final = 0.1


def stopping() -> tuple[signal.Signals, ...]:
    """The signals on which a mount unmounts, stores its data and exits. Under nohup(1), a hangup is not among them."""
    hangup = () if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else (signal.SIGHUP,)
    return (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, *hangup)


def prepare() -> None:
    """Ignore a scheduler's warnings, and in a job, delay the stopping signals. Call this before any thread starts."""
    for number in _IGNORED:
        signal.signal(number, signal.SIG_IGN)
    job = own_job()
    signal.pthread_sigmask(signal.SIG_UNBLOCK if job is None else signal.SIG_BLOCK, stopping())
    if job is not None:
        threading.Thread(target=_delay, args=(job, stopping()), name="signals", daemon=True).start()


def _delay(job: BatchJob, numbers: tuple[signal.Signals, ...]) -> None:
    """Hold back each signal until the programs that `_wait_predicate` selects have exited.

    If another signal arrives during the wait, it replaces the one that is held back.
    """
    next_signal = None
    while True:
        received, next_signal = next_signal or signal.sigwaitinfo(numbers), None
        is_awaited = _wait_predicate(job, received)
        while next_signal is None and (pid := next(filter(is_awaited, _all_pids()), 0)):
            while next_signal is None and is_awaited(pid):
                next_signal = signal.sigtimedwait(numbers, _POLL_S)
        if next_signal is None:
            signal.raise_signal(received.si_signo)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)  # the kernel delivers the raised signal here
            signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def _all_pids() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def _wait_predicate(job: BatchJob, received: signal.struct_siginfo) -> Callable[[int], bool]:
    """Return a function that decides, by process ID, whether a process must exit before this signal is delivered.

    - A signal from the scheduler waits for the whole job.
    - A signal from the job itself or its terminal may be meant for the mount alone, as in `kill $mount; wait`. It waits only
      for programs that handle this signal, and not for the shells that it came from.
    - A signal from a living ancestor of the mount waits only for that ancestor's descendants. Waiting for srun(1) or other
      tasks could deadlock: they may be waiting for the ancestor, which may be waiting for the mount.
    """
    own_pid, sender_pid = id_in_proc(os.getpid()), id_in_proc(received.si_pid)
    sender = running(sender_pid)
    if sender is not None and _is_mount_process(sender):  # the holder forwards a signal that it has already delayed
        return lambda _: False
    # If the sender is not in /proc, it is a terminal (si_code > 0), a process that has exited, or a scheduler that is hidden by
    # the /proc option hidepid.
    is_from_scheduler = received.si_code <= 0 and _exists(received.si_pid) if sender is None else not job.has(sender)
    shells = lineage(own_pid if sender is None else sender.pid)
    is_from_ancestor = sender_pid in lineage(own_pid)

    def is_unrelated(pid: int) -> bool:
        return is_from_ancestor and sender_pid not in lineage(pid) and running(sender_pid) is not None

    def is_awaited(pid: int) -> bool:
        process = running(pid)
        if process is None or _is_mount_process(process) or not job.has(process):
            return False
        has_handler = bool(process.caught >> received.si_signo - 1 & 1)
        return is_from_scheduler or (has_handler and pid not in shells and not is_unrelated(pid))

    return is_awaited


def _is_mount_process(process: JobProcess) -> bool:
    """Return whether this is a mount, or a process that a mount has started.

    Signals do not wait for such processes, or two mounts of a job would wait for each other. They are recognized by their
    ignored signals: `prepare` ignores all of _IGNORED, and children inherit that setting.
    """
    return process.ignored & _IGNORED_BITS == _IGNORED_BITS


def _exists(pid: int) -> bool:
    """Whether a process exists. True for 0, which stands for one outside our PID namespace."""
    try:
        os.getpgid(pid)
    except ProcessLookupError:
        return False
    return True
