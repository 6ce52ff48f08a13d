"""Snapshots of directories (docs/internals/snapshots.md).

catalog      the records of snapshots, and the space that they keep
history      which snapshots contain an inode; the saved versions of its keys
preserving   saves a key's value before its first change after a snapshot
view         the state as one snapshot has it
namespace    the live state with all snapshots below `.snapshots`, under inode numbers of their own
removal      passes the versions of a deleted snapshot on, or drops them
"""
