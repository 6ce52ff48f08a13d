"""Reads the backups that a cluster's leaders write (metaserver/backup/), to restore or to verify them.

source.py            finds the archive that a command refers to, and the backup in it
replay.py            rebuilds a Raft group's state from a base and the log that follows it
later_revocations.py finds the revocations made after the restored state, so that a restore does not undo them
cluster_restore.py   turns the rebuilt state into a data directory
volume_restore.py    loads one volume of the rebuilt state into a running cluster
removal.py           deletes a whole archive
rehearsal.py         checks the rebuilt state, and compares it with the live state
"""
