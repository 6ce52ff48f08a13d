"""Brings what older programs have stored to a format that this release runs on.

    withdrawn.py    adopts a data directory of 0.4.0 (format 9) in place
    old_log.py      recognizes the data directories of earlier programs (formats 3 to 8)
    old_state.py    converts them
    old_records.py  the records of those formats
    old_dumps.py    the dumps of those programs (version 1)
    old_backups.py  recognizes their backups, which only they can restore

Format 9 is not left to `keelfs cluster convert`. Its records are those of format 10, and 0.5.0's manual upgrades it in place,
with the same nodes and mirrors, also under Helm. A conversion would give those up. The core must know that format anyway,
because 0.5.0 raises it within an entry of its log.

Objects are never migrated: keelfs/objects/block.py reads every version. tests/formats has an example of each format.
"""
