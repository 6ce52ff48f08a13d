"""Schedules that break a Raft implementation which lacks one of its rules."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from keelfs.raft.consensus.messages import Append, Message
from tests.sim.cluster import Cluster
from tests.sim.kv import Op
from tests.sim.setting import Answer
from tests.sim.world import World

ADD = Op("add", "n0", "1")


def started(voters: int = 3, spares: int = 0, seed: int = 1, **classes: Any) -> Cluster:
    """Return a running cluster in which n1 leads and one write has been committed."""
    cluster = Cluster(World(seed, verbose=True), voters, spares, **classes)
    cluster.start()
    cluster.elect("n1")
    cluster.call(ADD)
    return cluster


def write_until_trimmed(cluster: Cluster, beyond: int) -> None:
    """Write until the leader has trimmed its log past the index `beyond`."""
    client = cluster.add_client()
    leader = cluster.wait_for_leader()
    for _ in range(400):
        if leader.raft_log.base_index > beyond:
            return
        cluster.call(Op("append", "list1", "x" * 40), client)
        if leader.machine.index % 10 == 0:
            leader.checkpoint_now()
    raise AssertionError("the log is never trimmed")


def deposed_leader_gets_image(cluster: Cluster) -> list[list[Answer]]:
    """Send three writes to an isolated leader, then let it catch up from its successor's state image.

    Returns the list of answers for each of these writes, which were never committed.
    """
    n1 = cluster.process("n1")
    cluster.network.isolate("n1")
    answers = [cluster.ask("n1", Op("append", "list0", f"ghost {i}"), 90 + i) for i in range(3)]
    cluster.world.run_until(cluster.world.now + 0.2)
    end = n1.raft_log.last_index
    cluster.elect("n2", 30)
    write_until_trimmed(cluster, end)
    cluster.heal()
    assert cluster.world.run_while(lambda: n1.raft_log.base_index <= end, 20)
    return answers


def figure_8(cluster: Cluster) -> None:
    """Replay figure 8 of the Raft paper: an entry of an earlier term is overwritten although a majority has it."""
    old_answers: list[Answer] = []
    cluster.network.partition(["n1", "n2"], ["n3", "n4", "n5"])
    old_answers = cluster.ask("n1", Op("append", "list0", "of the first"), 90)
    cluster.world.run_until(cluster.world.now + 0.1)
    cluster["n1"].crash("power")
    # n5 is elected by n3 and n4, and accepts a write that it cannot replicate.
    cluster.network.watch = lambda sender, _, message: not (isinstance(message, Append) and sender == "n5")
    cluster.elect("n5", 30)
    cluster.ask("n5", Op("append", "list0", "of the fifth"), 91)
    cluster.world.run_until(cluster.world.now + 0.1)
    cluster["n5"].crash("power")
    # n1 is re-elected and replicates its old entry to n3, so that three of five nodes have it. Entries of its new term are
    # dropped.
    cluster["n1"].start()
    cluster.network.partition(["n1", "n2", "n3"], ["n4"], ["n5"])

    def only_old_entries(sender: str, receiver: str, message: Message) -> bool:
        if not isinstance(message, Append) or not any(entry.term == message.term for entry in message.entries):
            return True
        old_entries = tuple(entry for entry in message.entries if entry.term < message.term)
        if old_entries:
            cluster.process(receiver).on_message(sender, replace(message, entries=old_entries))
        return False

    cluster.network.watch = only_old_entries
    cluster.elect("n1", 30)
    cluster.world.run_until(cluster.world.now + 0.5)
    assert cluster.laws.shadows["n3"].holds(3, 1), "three of five have the old entry"
    cluster["n1"].crash("power")
    # n5 wins the votes of n4 and n3, because its last term is higher, and overwrites the old entry.
    cluster.network.watch = lambda *_: True
    cluster.network.partition(["n5", "n4", "n3"], ["n2"], ["n1"])
    cluster["n5"].start()
    cluster.elect("n5", 30)
    cluster.call(ADD)
    assert not [answer for answer in old_answers if isinstance(answer, int)]
