"""The metadata store: the ordered map under the state machine, in memory and on disk.

pairs         keys and values
overlay       one layer of changes in memory
lmdb_store    the durable bottom layer; only it, data_file, dense_writer, incoming and lmdb_errors import lmdb
layered       the layers as one map: what `apply` and the queries work on
checkpointer  writes the layers to disk, and reports overload and a full disk
residency     reads that raise instead of waiting for the disk
prefetcher    threads that wait for the disk in place of the event loop
view          the state as of one index, readable while the live state changes
state_stream  the state as bytes: for comparisons, and for the images of a store without a file
state_copy    the state as LMDB copies it: in state images
spool         what checkpoints write while another process scans the state
disk_space    how much of the disk readers and copies may take
incoming      a state that is being received, until it replaces this one
marks         digests of key ranges at marked indexes
"""
