"""The pure state machine of a POSIX file system's metadata. The server runs it, and so does a mount under a lease.

Standard library only; no clock, randomness, environment, I/O or unordered set. Each row imports only from the rows below:

    machine, repair/, reads, footprint     apply an entry; plan a repair; answer queries; find what a request touches
    ops/                                   the operations (docs/ARCHITECTURE.md, "Adding an operation")
    invariants/                            what a sound state looks like
    cluster/                               mirrors, forks and the format of the state
    volumes, quarantine, session_closing   rules for whole volumes and sessions
    lifecycle/                             policies: which files expire, and which data changes its storage class
    tree/, snapshots/                      changes of directories and inodes that several operations share; their history
    data/, lock/, access/                  extents and slices; file locks; grants
    context                                what an operation knows besides its arguments
    space/                                 usage accounting, quotas and budgets
    inode/                                 the properties of one inode: flags, ACLs, attributes, cost, parents
    operations, entry, declaration         each operation and read, with the facts by which other modules treat it
    the other modules                      the vocabulary: types, keys, encodings, errors and transactions
"""
