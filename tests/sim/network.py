"""The simulated network between nodes, with one unreliable connection per pair.

A connection is FIFO and delivers each message at most once, as TCP does. It is established when both ends are running, can
reach each other, and accept each other as members (the handshake of the real transport). It breaks at random, when one of its
processes dies, or after `KEEPALIVE_S` without traffic, and the messages in flight are then lost. A partition silently drops
messages in one or both directions.

In addition, a duplicate of a message may arrive at any later time, even over the next connection, so nodes must recognize stale
replies. But a message from a node whose disk was lost is never attributed to its replacement, because the handshake ties a
connection to one incarnation.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import combinations

from keelfs.raft.consensus.messages import Message
from tests.kit.servers.faulty_disk import PowerLoss
from tests.sim.process import Process
from tests.sim.world import World

KEEPALIVE_S = 1.5
RECONNECT_S = (0.02, 0.4)


@dataclass(frozen=True, slots=True)
class NetworkConditions:
    """The random delays and failures of messages. Fields that end in `_s` are seconds, the others probabilities per message."""

    delay_s: tuple[float, float] = (0.0002, 0.002)
    slow: float = 0.0  # the message takes up to `slow_s` longer, and delays all later messages
    slow_s: float = 0.4
    refuse: float = 0.0  # `send` returns False, as if its queue were full
    duplicate: float = 0.0
    breaks: float = 0.0  # the connection breaks


RELIABLE = NetworkConditions()


@dataclass(slots=True, eq=False)
class Connection:
    ends: dict[str, Process]
    last_ping_at: float
    up: bool = True
    dead_sender: str = ""  # the name of a process that has died; the messages that it had sent still arrive
    last_arrival_at: dict[str, float] = field(default_factory=dict)  # by sender: when its last message arrives
    last_contact_at: dict[str, float] = field(default_factory=dict)  # by receiver


@dataclass
class Network:
    world: World
    conditions: NetworkConditions = RELIABLE
    cut: set[tuple[str, str]] = field(default_factory=set)  # (sender, receiver)
    watch: Callable[[str, str, Message], bool] = field(default=lambda *_: True)  # sees every message; False drops it
    running: dict[str, Process] = field(default_factory=dict)
    _connections: dict[tuple[str, str], Connection] = field(default_factory=dict)
    #: The ends of broken connections that have not noticed the break yet.
    _unaware: list[tuple[Process, str, Connection]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._rng = self.world.rng("network")
        self.world.after(0.0, self._maintain_connections)

    # -- faults --------------------------------------------------------------------------------------------------------------

    def partition(self, *groups: str | list[str]) -> None:
        """Drop all messages between different groups. Without arguments, this heals the network."""
        sides = [frozenset(group) for group in groups]
        self.cut = {(a, b) for side in sides for other in sides if side != other for a in side for b in other}

    def isolate(self, name: str) -> None:
        self.cut |= {pair for other in self.running if other != name for pair in ((name, other), (other, name))}

    def heal(self) -> None:
        self.cut.clear()

    def break_connection(self, a: str, b: str, *, within_s: float = 0.002, dead: str = "") -> None:
        """Break the connection between `a` and `b`. Each end notices within `within_s`, or when it reconnects.

        Messages in flight are lost, except those from the process `dead`, which has just died: its kernel still sends them.
        """
        connection = self._connections.pop(_pair(a, b), None)
        if connection is None:
            return
        connection.up = False
        connection.dead_sender = dead
        self.world.trace(f"net: {a} and {b} are disconnected")
        wait = max(connection.last_arrival_at.get(dead, 0.0) - self.world.now, 0.0)
        for end, other in ((a, b), (b, a)):
            process = connection.ends[end]
            if process.alive:
                self._unaware.append((process, other, connection))
                after = wait + self._rng.random() * within_s
                self.world.after(after, lambda p=process, o=other: self._notice(p, o))  # type: ignore[misc]

    # -- what processes do ---------------------------------------------------------------------------------------------------

    def up(self, process: Process) -> None:
        self.running[process.name] = process

    def down(self, process: Process, *, silently: bool) -> None:
        """Break the connections of a dead process. If its machine died too (`silently`), peers notice only through
        keepalive.
        """
        if self.running.get(process.name) is process:
            del self.running[process.name]
        for a, b in [pair for pair, connection in self._connections.items() if process in connection.ends.values()]:
            self.break_connection(a, b, within_s=KEEPALIVE_S if silently else 0.002, dead=process.name)

    def send(self, sender: Process, name: str, message: Message) -> bool:
        connection = self._connections.get(_pair(sender.name, name))
        if connection is None or connection.ends[sender.name] is not sender:
            return False
        rng, conditions, world = self._rng, self.conditions, self.world
        if conditions.refuse and rng.random() < conditions.refuse:
            return False
        if not self.watch(sender.name, name, message) or (sender.name, name) in self.cut:
            return True
        low, high = conditions.delay_s
        delay = low + (high - low) * rng.random()
        if conditions.slow and rng.random() < conditions.slow:
            delay += rng.random() * conditions.slow_s
        at = max(world.now + delay, connection.last_arrival_at.get(sender.name, 0.0))
        connection.last_arrival_at[sender.name] = at
        world.after(at - world.now, lambda: self._arrive(connection, sender, name, message))
        if conditions.duplicate and rng.random() < conditions.duplicate:
            receiver = connection.ends[name]
            world.after(delay + rng.random() ** 3 * 5.0, lambda: self._arrive_again(sender, receiver, message))
        if conditions.breaks and rng.random() < conditions.breaks:
            world.after(delay * rng.random(), lambda: self._break_if_same(connection, sender.name, name))
        return True

    def is_clear(self, a: str, b: str) -> bool:
        """Return whether `a` and `b` are connected and neither direction is cut."""
        return _pair(a, b) in self._connections and not {(a, b), (b, a)} & self.cut

    # -- events --------------------------------------------------------------------------------------------------------------

    def _arrive(self, connection: Connection, sender: Process, name: str, message: Message) -> None:
        receiver = connection.ends[name]
        if (
            not (connection.up or connection.dead_sender == sender.name)
            or not receiver.alive
            or (sender.name, name) in self.cut
        ):
            return
        connection.last_contact_at[name] = self.world.now
        receiver.on_message(sender.name, message)

    def _arrive_again(self, sender: Process, receiver: Process, message: Message) -> None:
        is_replaced = sender.incarnation != sender.seat.incarnation
        if receiver.alive and not is_replaced and (sender.name, receiver.name) not in self.cut:
            self.world.trace(f"net: a {type(message).__name__} from {sender.name} arrives at {receiver.name} once more")
            receiver.on_message(sender.name, message)

    def _notice(self, process: Process, other: str) -> None:
        for unaware in [end for end in self._unaware if end[:2] == (process, other)]:
            self._unaware.remove(unaware)
            unaware[2].dead_sender = ""
            if process.alive:
                process.on_disconnected(other)

    def _break_if_same(self, connection: Connection, a: str, b: str) -> None:
        if self._connections.get(_pair(a, b)) is connection:
            self.break_connection(a, b)

    def _maintain_connections(self) -> None:
        """Simulate keepalive and reconnection for every pair of running nodes."""
        now = self.world.now
        for a, b in combinations(sorted(self.running), 2):
            first, second = self.running[a], self.running[b]
            connection = self._connections.get((a, b))
            is_cut = (a, b) in self.cut or (b, a) in self.cut
            if connection is None:
                if not is_cut and not first.paused and not second.paused and self._rng.random() < 0.5:
                    self._connect(first, second)
            elif not first.still_admits(second) or not second.still_admits(first):
                self.break_connection(a, b)
            elif not is_cut and not first.paused and not second.paused:
                connection.last_ping_at = now  # pings come through
            elif now - connection.last_ping_at > KEEPALIVE_S:
                self.break_connection(a, b)
        self.world.after(self._rng.uniform(*RECONNECT_S), self._maintain_connections)

    def _connect(self, first: Process, second: Process) -> None:
        try:
            if not first.admits(second) or not second.admits(first):
                return
        except PowerLoss:
            return  # a node lost power while it recorded its peer; its next step gets the same error
        self.world.trace(f"net: {first.name} and {second.name} are connected")
        self._connections[_pair(first.name, second.name)] = Connection({first.name: first, second.name: second}, self.world.now)
        for end, name in ((first, second.name), (second, first.name)):
            self._notice(end, name)
            end.on_connected(name)


def _pair(a: str, b: str) -> tuple[str, str]:
    return (a, b) if a < b else (b, a)
