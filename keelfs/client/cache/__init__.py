"""The caches of metadata: attributes, directories, absent xattrs. They do no I/O; files/metadata_cache.py keeps them current.

The caches of file data are in blocks/.
"""
