"""Snapshots of directories (docs/internals/snapshots.md).

catalog      the records of snapshots, and the space that they keep
history      which snapshots contain an inode; the saved versions of its keys
preserving   saves a key's value before its first change after a snapshot
view         the state as one snapshot has it
namespace    the live state with all snapshots below `.snapshots`, under inode numbers of their own
removal      passes the versions of a deleted snapshot on, or drops them
schedule     the record of how many snapshots the service keeps of a directory

"Version" has two meanings here. That of an entry or an inode is a point in the log's order. A *saved* version is an old value
of a key. For example, with the snapshots 10, 20 and 30 (by number) and a key that changed once, between 20 and 30: its old
value is saved under 20, where 10 finds it too, and 30 reads the live key. Deleting 20 moves the saved version to 10.
"""
