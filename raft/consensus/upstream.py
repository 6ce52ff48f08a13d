"""pysyncobj's SyncObj as a safe base class: readable names for its state, and its unsafe methods replaced or disabled.

pysyncobj 0.3.17 provides the shell of a Raft node: roles, term and vote, commit and apply positions, and the set of connected
nodes. Its log is not used. Its message handling, ticks, dumps, command queue and pickles lose or falsely acknowledge
writes (docs/internals/raft.md lists how). elections.py, replication.py and node.py replace all of them, and every other path
into the old code ends in `_shut`. tests/unit/raft/consensus/upstream_methods.py lists every upstream method that is replaced,
disabled, or used although it is private, with the hash of its source. So an upgrade cannot silently change a part that we rely
on.

This file has no consensus logic. It only knows where upstream keeps its fields.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final, NoReturn

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from keelfs.raft.consensus.messages import Message
from keelfs.raft.log.raft_log import RaftLog

FOLLOWER: Final = 0  # pysyncobj's _RAFT_STATE
CANDIDATE: Final = 1
LEADER: Final = 2
ROLE_NAMES: Final = {FOLLOWER: "follower", CANDIDATE: "candidate", LEADER: "leader"}


class CallbackTransport(Transport):  # type: ignore[misc]  # pysyncobj is untyped
    """A pysyncobj transport that sends through a function."""

    ready = True

    def __init__(self, send: Callable[[str, Message], bool]) -> None:
        super().__init__(None, None, [])
        self._send = send

    def send(self, node: Node, message: Message) -> bool:
        return self._send(str(node.id), message)

    def addNode(self, node: Node) -> None:
        """Do nothing: connections follow the membership (peer_transport.py)."""

    dropNode = addNode

    def destroy(self) -> None:
        pass


def _field(name: str) -> Any:
    """Return a property that aliases a field of SyncObj.

    The getter avoids a Python call, because some fields are read ten times per entry.
    """
    return property(attrgetter(name), lambda node, value: setattr(node, name, value))


class Upstream(SyncObj):  # type: ignore[misc]  # pysyncobj is untyped
    """A SyncObj with our send function and our log. Single-threaded, with no clock, socket, file or RNG of its own."""

    def __init__(self, name: str, raft_log: RaftLog, send: Callable[[str, Message], bool], commit_index: int) -> None:
        """Initialize SyncObj with the term and the vote from the log.

        `commit_index` is the last index that the state machine has applied, which is therefore known to be committed.
        """
        self.name = name  # set first, because upstream's constructor reads every attribute, including properties
        self.raft_log = raft_log
        #: Sends a message, and returns False if it was certainly dropped.
        self.send = send
        #: The leader of this term, as far as this node knows.
        self.leader: str | None = None
        conf = SyncObjConf(autoTick=False, appendEntriesUseBatch=True, commandsQueueSize=1)
        super().__init__(Node(name), [], conf, transport=CallbackTransport(send))
        self._poller = None  # nothing is polled here, so free the poller's descriptor
        self._SyncObj__raftCurrentTerm = raft_log.term
        self._SyncObj__votedForNodeId = raft_log.voted_for or None
        self._SyncObj__raftCommitIndex = commit_index
        self._SyncObj__raftLastApplied = commit_index
        self._nodes: dict[str, Node] = {}

    # -- the state, by name --------------------------------------------------------------------------------------------------

    #: FOLLOWER, CANDIDATE or LEADER. Change it with `set_role`.
    role: int = _field("_SyncObj__raftState")
    #: Change it with `set_term`.
    term: int = _field("_SyncObj__raftCurrentTerm")
    #: The last entry known to be durable on a quorum. It only grows, and no entry up to it is ever replaced.
    commit_index: int = _field("_SyncObj__raftCommitIndex")
    #: The last entry that was passed to the state machine (upstream's lastApplied). It only grows.
    #: Invariant: applied index <= handed_index <= commit_index. An entry is passed on only once it is durable on this node.
    handed_index: int = _field("_SyncObj__raftLastApplied")

    def set_role(self, role: int) -> None:
        self._SyncObj__setState(role)

    @property
    def voted_for(self) -> str:
        """The node that got this node's vote in this term; "" for none."""
        return str(self._SyncObj__votedForNodeId or "")

    def set_term(self, term: int, voted_for: str) -> None:
        """Save the term and the vote durably, as figure 2 requires before a response. Raises Stopped."""
        # Write to disk first. If that fails, the node must not act on a term or a vote that a restart would forget.
        self.raft_log.save_vote(term, voted_for)
        self._SyncObj__setCurrentTerm(term, voted_for or None)

    def is_connected(self, name: str) -> bool:
        return self._node(name) in self._SyncObj__connectedNodes

    def connected(self, name: str) -> None:
        self._SyncObj__onNodeConnected(self._node(name))

    def disconnected(self, name: str) -> None:
        self._SyncObj__onNodeDisconnected(self._node(name))

    def _node(self, name: str) -> Node:
        node = self._nodes.get(name)
        if node is None:
            node = self._nodes[name] = Node(name)
        return node

    # -- what upstream would do ----------------------------------------------------------------------------------------------

    def _onTick(self, timeToWait: float = 0.0) -> None:
        self.tick()
        self.flush()

    def _SyncObj__onMessageReceived(self, node: Node, message: Message) -> None:
        self.receive(node.id, message)

    def _SyncObj__onBecomeLeader(self) -> None:
        self._become_leader()

    def _SyncObj__sendAppendEntries(self) -> None:
        self._send_appends()

    def _SyncObj__applyLogEntries(self) -> None:
        self._hand_over()

    def tick(self) -> float:
        raise NotImplementedError

    def flush(self) -> None:
        raise NotImplementedError

    def receive(self, sender: str, message: Message) -> None:
        raise NotImplementedError

    def _become_leader(self) -> None:
        raise NotImplementedError

    def _send_appends(self) -> None:
        raise NotImplementedError

    def _hand_over(self) -> None:
        raise NotImplementedError

    def _shut(self, *_: Any, **__: Any) -> NoReturn:
        """Raise an error in place of upstream code that must never run here."""
        raise RuntimeError("a part of pysyncobj that this node has replaced was called")

    _applyCommand = _shut
    _checkCommandsToApply = _shut
    _autoTickThread = _shut
    destroy = _destroy = _doDestroy = destroy_synchronous = _shut
    addNodeToCluster = _addNodeToCluster = _shut
    removeNodeFromCluster = _removeNodeFromCluster = _shut
    setCodeVersion = _setCodeVersion = _SyncObj__setCodeVersion = _shut
    transferLeadership = _transferLeadership = _shut
    forceLogCompaction = _forceLogCompaction = _shut
    _SyncObj__callErrCallback = _shut
    _SyncObj__getCurrentLogIndex = _shut
    _SyncObj__getEntries = _shut
    _SyncObj__getPrevLogIndexTerm = _shut
    _SyncObj__sendNextNodeIdx = _shut
    _SyncObj__connectedToAnyone = _shut
    _SyncObj__deleteEntriesFrom = _shut
    _SyncObj__deleteEntriesTo = _shut
    _SyncObj__onLeaderChanged = _shut
    _SyncObj__changeCluster = _shut
    _SyncObj__doChangeCluster = _shut
    _SyncObj__parseChangeClusterRequest = _shut
    _SyncObj__updateClusterConfiguration = _shut
    _SyncObj__doApplyCommand = _shut
    _SyncObj__tryLogCompaction = _shut
    _SyncObj__loadDumpFile = _shut
    _SyncObj__onReadonlyNodeConnected = _shut
    _SyncObj__onReadonlyNodeDisconnected = _shut
