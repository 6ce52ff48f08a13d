"""Consensus: leader election, commitment and membership. Nothing here has a thread, a socket or a clock of its own.

The node is one object. Its class is split into five files, each a subclass of the one before, on top of pysyncobj's SyncObj:

    Upstream      upstream.py      readable names for SyncObj's fields; disables its logic
    Elections     elections.py     leader election: terms, votes, timeouts
    Replication   replication.py   log replication and the commit index
    Resignation   handover.py      a leader that cannot do its job hands over
    RaftNode      node.py          requests and messages: proposals, members, reads, state images

They are not components, because nearly every rule of Raft uses the same few fields: role, term, log and commit index.
Separate objects would each hold a reference to all the others. A class calls the ones after it only through these hooks:

    Elections   -> Replication   _become_leader, _leadership_lost
    Replication -> RaftNode      _offer_image, _compare_digests; RaftNode also extends _leadership_lost and _refresh_membership
    Resignation -> RaftNode      transfer; Resignation extends _become_leader and _defers_election

Only RaftNode is instantiated. Rules that need none of those fields are plain objects that the node owns: progress.py,
batching.py, reads.py, catch_up.py, agreement.py and state_reports.py. Put a new rule there if you can.
"""
