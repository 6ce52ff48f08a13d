"""Exclusive leases on directories, as the leader sees them (docs/concepts/leases.md). lessor.py grants them.

A recall asks for one directory, for EVERYTHING, or only for a REPORT: the leaseholder sends its changes and keeps its leases.
Its steps are methods of LeaseTable (table.py):

1. `wait`, or `answered` in a coroutine, begins it. `_ask` sends it, unless the same recall is in progress.
2. The mount answers (`HeldDirectories.recall` in keelfs/client/lease/held_directories.py).
3. `returned` takes the answer. If none comes within a lease period, `look` calls `_revoke`.

Only the callers of `wait` and `answered` know the cause:

    a request needs the directory, or a report   admission.py; for an admin call, `LeaseTable.reported`
    headroom below a quota runs short            admission.py, growth.py, lessor.py, background/recharger.py
    a mount holds too many directories           lessor.py
    an admin call changes the volume             `Leasing.suspended` (leader/leasing.py)
    the volume allows no leases any more         `Leasing.recall_forbidden`; for one session, serving/queries.py
    a new leader, or a new stream                `LeaseTable.load`, `LeaseTable.connected`

`LeaseTable.drop` ends a lease without a recall if the mount has not been sent it yet, or the directory was removed.
"""
