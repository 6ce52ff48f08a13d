"""The leader's work on file data (docs/internals/objects.md).

It signs URLs and deletes objects for mounts without store credentials, monitors who owns each store, and tracks the members of
cache groups.
"""
