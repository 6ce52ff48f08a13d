"""The client library: a volume's files and their data, without the kernel. Mounts, the Python API and the gateways use it.

Each row imports only from the rows below it:

    cache_member.py                      `keelfs client cache`: a member of a cache group without a file system
    assembly.py                          builds the parts, and shuts them down
    snapshot_diff.py, snapshot_restore.py   compare and restore snapshots
    squash.py, warmup/, statistics/      features that are added to a file system
    snapshot_calls.py                    (in the same row) serves a mount of a snapshot without opens
    junctions/                           (in the same row) joins the file systems of several volumes into one tree
    snapshots.py                         (in the same row) creates, lists and deletes snapshots
    filesystem.py, lease/                the file system; changes under exclusive leases
    files/                               its operations: names, attributes, open files, locks, listings
    data/, cache/                        reads and writes of file data; the caches of metadata
    group/                               blocks from the caches of other clients
    blocks/                              the tiers that have blocks: memory, the disk cache, the store
    session/                             the session with the metadata service
    operations.py                        the interface that FUSE drivers call
    attr.py, volume_url.py               values

A read goes from `FileIo.read` (files/file_io.py) to `Reader.read` (data/reader.py), which finds the blocks, and on to
`BlockSource` (data/block_source.py). That tries memory, and then the chain of tiers (blocks/tier.py).
A write goes from `FileIo.write` to `Writer` (data/writer.py), and its blocks to `Uploader` (data/uploader.py).
A cached stat is served by `Attributes.getattr` (files/attributes.py), a lookup by `Namespace.lookup` (files/namespace.py).
"""
