"""Reads the backups that a cluster's leaders write (metaserver/backup/), to restore or to verify them.

source.py            finds the archive that a command means, and the backup in it
replay.py            rebuilds a Raft group's state from a base and the log behind it
cluster_restore.py   makes a data directory of that
volume_restore.py    loads one volume of it into a running cluster
removal.py           deletes a whole archive
rehearsal.py         checks it, and compares it with the live state
"""
