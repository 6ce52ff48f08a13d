"""`keelfs`, with signals that turn the counting of requests off and on while it runs. For observing.py."""

from __future__ import annotations

import functools
import gc
import signal
from typing import Final

from keelfs.cli.main import main
from keelfs.client.session.session import Session
from keelfs.fuseclient.kernel.loop import KernelDriver
from keelfs.metaserver.activity import sampler
from keelfs.metaserver.activity.directories import Directories
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.serving import leader_activity
from keelfs.metaserver.serving.session_streams import SessionStreams

OFF: Final = signal.SIGRTMIN
ON: Final = signal.SIGRTMIN + 1
#: The attributes by which KEELFS_STATISTICS=0 takes effect for each request.
_HOOKS: Final = {KernelDriver: "_meter", Session: "round_trips", SessionStreams: "_activity", Observers: "_each_entry"}


@functools.cache
def _switches() -> list[tuple[object, str, dict[int, object]]]:
    """Each object, its attribute, and the attribute's value after each signal."""
    found: list[tuple[object, str, dict[int, object]]] = []
    gc.unfreeze()  # frozen objects are not listed
    for owner in gc.get_objects():
        if name := _HOOKS.get(type(owner)):
            on, off = getattr(owner, name), None
            if isinstance(owner, Observers):
                off = [one for one in on if not isinstance(getattr(one, "__self__", None), Directories)]
            assert on != off, f"{name} is off already"
            found.append((owner, name, {ON: on, OFF: off}))
    gc.freeze()
    assert len(found) == 2, found  # a server and a mount have two each
    return found


def _switch(number: int, frame: object) -> None:
    for owner, name, values in _switches():
        setattr(owner, name, values[number])


if __name__ == "__main__":
    # Counting is on in one turn of three. With its usual period, the leader would take a whole second's samples in that third.
    vars(leader_activity)["PERIOD_S"] = 3 * sampler.PERIOD_S
    signal.signal(OFF, _switch)
    signal.signal(ON, _switch)
    main()
