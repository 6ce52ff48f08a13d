"""A table of sessions on a Bench (instant_log.py)."""

from __future__ import annotations

from keelfs.core import reads
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.session.sessions import SessionOwner, Sessions


def make_sessions(bench, **config):
    owner = SessionOwner()
    vars(owner).update({name: config.pop(name) for name in list(config) if hasattr(owner, name)})
    sessions = Sessions(
        bench.writes,
        lambda number: reads.session(bench.store, number),
        bench.clock,
        owner,
        **({"ttl_s": 60.0, "sessions_max": 3} | config),
    )
    bench.state.observers = Observers(sessions)
    return sessions


async def open_session(bench, sessions, secret=b""):
    live = await sessions.open(bench.volume.id, bench.volume.root, "host:/mnt", secret)
    sessions.record_contact(live)
    return live
