"""A table of every pysyncobj method that the node uses, replaces or disables.

The version of the package is pinned. The node also relies on private parts of it, and its safety on others never running. So
each row has a hash of the upstream source that it was written against. tests/unit/raft/consensus/test_private.py compares the
hashes with the installed package, the rows with the overrides in upstream.py, and the code that really runs with the rows
marked kept.

    kept       runs as upstream wrote it: it only reads and sets fields
    replaced   is overridden by our own code
    shut       raises: must never be called

The table omits the methods in HARMLESS, which only read and are not called by the node.
"""

from __future__ import annotations

from typing import Final, NamedTuple

VERSION: Final = "0.3.17"


class Private(NamedTuple):
    """One method of upstream's class `SyncObj` or `Transport`."""

    name: str  # Class.method; a name with two underscores is private to the class, `_Class__method` outside of it
    use: str  # "kept", "replaced" or "shut"
    by: str  # where in our code it is used, replaced or shut
    hazards: tuple[str, ...]  # the RAFT_HAZARDS that it causes or contributes to as shipped (docs/internals/raft.md)
    paper: str  # the related section of the Raft paper (extended version) or the thesis
    source: str  # the first 16 hexadecimal digits of the SHA-256 of its source

    @property
    def attribute(self) -> str:
        """The method's name after Python's name mangling."""
        owner, _, method = self.name.partition(".")
        return f"_{owner}{method}" if method.startswith("__") and not method.endswith("__") else method

    @property
    def where(self) -> str:
        """The place that `by` names, as `path:Class.method`."""
        return f"{_FILES[self.by.partition('.')[0]]}:{self.by}"


_FILES: Final = {
    "CallbackTransport": "raft/consensus/upstream.py",
    "RaftNode": "raft/consensus/node.py",
    "Replication": "raft/consensus/replication.py",
    "Upstream": "raft/consensus/upstream.py",
}

PRIVATE: Final = (
    Private("SyncObj.__init__", "kept", "Upstream.__init__", (), "", "09df12cd7fd7d727"),
    Private("SyncObj.__onSetCodeVersion", "kept", "Upstream.__init__", (), "", "17b050edb193c853"),
    Private("SyncObj.__generateRaftTimeout", "kept", "Upstream.__init__", (), "", "92ed37d3620e781a"),
    Private("SyncObj.__getCurrentLogTerm", "kept", "Upstream.__init__", (), "", "1cb8867e6a13d397"),
    Private("SyncObj.__setState", "kept", "Upstream.set_role", (), "5.1", "2c1f239f7bd79b39"),
    Private("SyncObj.__setCurrentTerm", "kept", "Upstream.set_term", ("E8",), "5.1, 5.2", "0ad5bf456ac06bd3"),
    Private("SyncObj.__onNodeConnected", "kept", "Upstream.connected", (), "", "2655afb481b4c69b"),
    Private("SyncObj.__onNodeDisconnected", "kept", "Upstream.disconnected", (), "", "a81c0475ba2218cc"),
    Private("SyncObj.doTick", "kept", "Upstream._onTick", (), "", "bef78c2ba06d784b"),
    Private("SyncObj._onTick", "replaced", "RaftNode.tick", ("E9", "E16", "E20"), "5.2, 5.3", "cc9eb08232d005ba"),
    Private(
        "SyncObj.__onMessageReceived",
        "replaced",
        "RaftNode.receive",
        ("E2", "E3", "E13", "E14", "E20", "E21"),
        "5.1 to 5.4, 7",
        "ddfe34b6c0282179",
    ),
    Private("SyncObj.__onBecomeLeader", "replaced", "Replication._become_leader", (), "5.2, 5.4.2", "5a3fd97bc17dc1cf"),
    Private(
        "SyncObj.__sendAppendEntries", "replaced", "Replication._send_appends", ("E3", "E19"), "5.3, 7", "9cb9073128c392fa"
    ),
    Private("SyncObj.__applyLogEntries", "replaced", "RaftNode._hand_over", ("E11", "E22"), "5.3", "073db677773b5a2d"),
    Private("SyncObj._applyCommand", "shut", "Upstream._shut", ("E15", "E16"), "5.3", "827f207d515b2d64"),
    Private("SyncObj._checkCommandsToApply", "shut", "Upstream._shut", ("E1", "E13", "E16", "E18"), "5.3", "a386a8079361d204"),
    Private("SyncObj._autoTickThread", "shut", "Upstream._shut", ("E11",), "", "0edc1a54be46aed2"),
    Private("SyncObj._doDestroy", "shut", "Upstream._shut", ("E7",), "", "8a6c9f892614a4b9"),
    Private("SyncObj._destroy", "shut", "Upstream._shut", ("E7",), "", "fff3254a544295c3"),
    Private("SyncObj.destroy", "shut", "Upstream._shut", ("E7",), "", "2d032c9fe266b3cd"),
    Private("SyncObj.destroy_synchronous", "shut", "Upstream._shut", ("E7",), "", "652d1b57d8b8da0c"),
    Private("SyncObj.addNodeToCluster", "shut", "Upstream._shut", ("E1", "E15"), "6", "409209c3165ec2dc"),
    Private("SyncObj._addNodeToCluster", "shut", "Upstream._shut", ("E1", "E15"), "6", "1052d05207626fff"),
    Private("SyncObj.removeNodeFromCluster", "shut", "Upstream._shut", ("E1", "E15"), "6", "a655f3c1f1472998"),
    Private("SyncObj._removeNodeFromCluster", "shut", "Upstream._shut", ("E1", "E15"), "6", "dfd1ddfdeb62d45d"),
    Private("SyncObj.__changeCluster", "shut", "Upstream._shut", ("E1",), "6", "66b42884f9d2dbd1"),
    Private("SyncObj.__doChangeCluster", "shut", "Upstream._shut", ("E1",), "6", "247d4d4101b8cd3c"),
    Private("SyncObj.__parseChangeClusterRequest", "shut", "Upstream._shut", ("E1", "E15"), "6", "b2d5d695b12e592f"),
    Private("SyncObj.__updateClusterConfiguration", "shut", "Upstream._shut", ("E1",), "6", "e2de42f3d1a46c96"),
    Private("SyncObj.setCodeVersion", "shut", "Upstream._shut", ("E15", "E22"), "", "a157058e46debd78"),
    Private("SyncObj._setCodeVersion", "shut", "Upstream._shut", ("E15", "E22"), "", "50bb678a18be46c9"),
    Private("SyncObj.__setCodeVersion", "shut", "Upstream._shut", ("E22",), "", "49b1ea076c238f0d"),
    Private("SyncObj.transferLeadership", "shut", "Upstream._shut", ("E15",), "thesis 3.10", "c3ac67963962d9aa"),
    Private("SyncObj._transferLeadership", "shut", "Upstream._shut", ("E15",), "thesis 3.10", "9eb7da3a81694ac1"),
    Private("SyncObj.forceLogCompaction", "shut", "Upstream._shut", ("E5", "E6"), "7", "00154a6c3c106824"),
    Private("SyncObj._forceLogCompaction", "shut", "Upstream._shut", ("E5", "E6"), "7", "93f935ff11e723b2"),
    Private("SyncObj.__tryLogCompaction", "shut", "Upstream._shut", ("E4", "E5", "E6", "E15"), "7", "c2f8a0ec14cc7312"),
    Private("SyncObj.__loadDumpFile", "shut", "Upstream._shut", ("E5", "E14", "E15", "E21"), "7", "ec66e83905de703b"),
    Private("SyncObj.__doApplyCommand", "shut", "Upstream._shut", ("E11", "E15", "E22"), "5.3", "1ea7aa506e950d0a"),
    Private("SyncObj.__deleteEntriesFrom", "shut", "Upstream._shut", ("E3",), "5.3", "3b23c411bb903d36"),
    Private("SyncObj.__deleteEntriesTo", "shut", "Upstream._shut", ("E4", "E6"), "7", "b7b29988856a66b3"),
    Private("SyncObj.__sendNextNodeIdx", "shut", "Upstream._shut", ("E2",), "5.3", "68aaeefc267b8896"),
    Private("SyncObj.__callErrCallback", "shut", "Upstream._shut", ("E13",), "", "6037c14ef64c2763"),
    Private("SyncObj.__onLeaderChanged", "shut", "Upstream._shut", ("E13", "E18"), "8", "53b7685e1d897887"),
    Private("SyncObj.__connectedToAnyone", "shut", "Upstream._shut", ("E20",), "5.2", "acd40e9e3ac6c4cc"),
    Private("SyncObj.__onReadonlyNodeConnected", "shut", "Upstream._shut", ("E15",), "", "88ae4a6d87507838"),
    Private("SyncObj.__onReadonlyNodeDisconnected", "shut", "Upstream._shut", ("E15",), "", "9dc1fe5296c63ca7"),
    Private("SyncObj.__getCurrentLogIndex", "shut", "Upstream._shut", (), "5.3", "e5af22ca246686bd"),
    Private("SyncObj.__getPrevLogIndexTerm", "shut", "Upstream._shut", ("E3",), "5.3", "6766914806ae2311"),
    Private("SyncObj.__getEntries", "shut", "Upstream._shut", ("E3",), "5.3", "e29c4b33293b2101"),
    Private("Transport.__init__", "kept", "CallbackTransport.__init__", (), "", "f9672d42247cf45e"),
    Private("Transport.setOnMessageReceivedCallback", "kept", "CallbackTransport.__init__", (), "", "0ebce7aacf0b7beb"),
    Private("Transport.setOnNodeConnectedCallback", "kept", "CallbackTransport.__init__", (), "", "906d4bea2cc57b0c"),
    Private("Transport.setOnNodeDisconnectedCallback", "kept", "CallbackTransport.__init__", (), "", "813604e391d0b744"),
    Private("Transport.setOnReadonlyNodeConnectedCallback", "kept", "CallbackTransport.__init__", (), "", "c409540a11810b7d"),
    Private(
        "Transport.setOnReadonlyNodeDisconnectedCallback", "kept", "CallbackTransport.__init__", (), "", "cbd89eeb5d53d9db"
    ),
    Private("Transport.setOnUtilityMessageCallback", "kept", "CallbackTransport.__init__", (), "", "9d429192a2b5a95f"),
    Private("Transport.ready", "replaced", "CallbackTransport", (), "", "114b2eadcd8046fd"),
    Private("Transport.send", "replaced", "CallbackTransport.send", ("E15",), "", "26b61d8b1bea09be"),
    Private("Transport.addNode", "replaced", "CallbackTransport.addNode", ("E10", "E15"), "", "940f94054cad20b9"),
    Private("Transport.dropNode", "replaced", "CallbackTransport.addNode", ("E10", "E15"), "", "d5ece800deaf8c6c"),
    Private("Transport.destroy", "replaced", "CallbackTransport.destroy", (), "", "71730dc1afe26f0f"),
)

#: Fields of SyncObj to which upstream.py gives readable names. The kept methods only read and set these.
FIELDS: Final = frozenset(
    {
        "__connectedNodes",
        "__raftCommitIndex",
        "__raftCurrentTerm",
        "__raftLastApplied",
        "__raftState",
        "__votedForNodeId",
    }
)

#: Getters and properties of SyncObj, their wrappers, and an unused list of callbacks. They describe upstream's own view of the
#: cluster, which has no other nodes here: ask RaftNode instead.
HARMLESS: Final = frozenset(
    {
        "_getConf",
        "_getEncryptor",
        "_getFuncName",
        "_getLeader",
        "_getRaftLogSize",
        "_getStatus",
        "_getTerm",
        "_isLeader",
        "_isReady",
        "_printStatus",
        "addOnTickCallback",
        "conf",
        "encryptor",
        "getCodeVersion",
        "getStatus",
        "hasQuorum",
        "isNodeConnected",
        "isReady",
        "otherNodes",
        "printStatus",
        "raftCommitIndex",
        "raftCurrentTerm",
        "raftLastApplied",
        "readonlyNodes",
        "removeOnTickCallback",
        "selfNode",
        "tick_thread_alive",
        "waitBinded",
        "waitReady",
    }
)
