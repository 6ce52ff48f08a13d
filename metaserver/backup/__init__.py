"""Backups: the leader keeps a copy of its Raft group's state in an object store (docs/internals/backups.md).

archive.py          the objects in the store: their names and their encryption
restore_plan.py     which objects a restore needs, or what is missing
inventory.py        reads the listings for such a plan
retention.py        which backups expire, and which objects the others need
timeline_end.py     where the newest timeline ends, and whether the changelog continues it
archiver.py         uploads the changelog and the bases, and tracks which deleted data the store still refers to
volume_backups.py   lists each volume in the store, and makes and expires its earlier backups
audit.py            checks what the store really holds, and repairs it
rehearsals.py       runs `keelfs backup verify` on a schedule

keelfs/admin/backup/ reads an archive: it restores and verifies.
"""
