"""Where the metadata state is kept: the ordered map under the state machine, and its way to the disk.

pairs         keys and values
overlay       one layer of changes in memory
lmdb_store    the durable bottom layer; only it, data_file, dense_writer, incoming and lmdb_errors import lmdb
layered       the layers as one map: what `apply` and the queries work on
checkpointer  when layers go down, and what the server must know about that
residency     reads that raise instead of waiting for the disk
prefetcher    threads that wait for the disk in place of the event loop
view          the state as of one index, while it goes on changing
state_stream  the state as bytes: to be compared, and in images of a store without a file
state_copy    the state as LMDB copies it: in state images
spool         what checkpoints write while another process scans the state
disk_space    how much of the disk readers and copies may take
incoming      another state, until it takes the place of this one
marks         digests of key ranges at marked indexes
"""
