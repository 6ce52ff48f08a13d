"""A simulated cluster: its nodes, network, clients and invariant checks, with queries for tests and the final checks."""

from __future__ import annotations

from keelfs.raft.consensus.node import RaftNode
from keelfs.raft.consensus.upstream import LEADER
from keelfs.raft.membership import Membership
from tests.kit.servers.faulty_disk import Fault
from tests.sim import history
from tests.sim.clients import Admin, Client
from tests.sim.history import Call
from tests.sim.kv import Command, Op
from tests.sim.laws import Laws
from tests.sim.network import RELIABLE, Network
from tests.sim.process import Process
from tests.sim.seat import Seat
from tests.sim.setting import Answer, Attempt, Setting, Tuning
from tests.sim.world import Violation, World

SETTLE_S = 20.0  # a healed cluster must accept writes and converge within this time


class Cluster:
    """A cluster with `voters` initial members, and `spares` further nodes that are ready to join."""

    def __init__(
        self,
        world: World,
        voters: int = 3,
        spares: int = 0,
        *,
        tuning: Tuning | None = None,
        node_class: type[RaftNode] = RaftNode,
        **classes: type,
    ) -> None:
        self.world = world
        self.laws = Laws()
        self.network = Network(world)
        self.setting = Setting(world, self.network, self.laws, tuning or Tuning(), node_class, **classes)
        self.client_loss = 0.0
        self.has_lost_disk = False
        self.clients: list[Client] = []
        self.direct_calls: list[Call] = []  # calls made through `ask`, which are in no client's history
        self.admin = Admin(self)
        names = [f"n{i + 1}" for i in range(voters + spares)]
        self.seats = {name: Seat(self.setting, name) for name in names}
        first = Membership(tuple(self.seats[name].member for name in names[:voters]))
        for name, seat in self.seats.items():
            seat.prepare(first if name in names[:voters] else Membership())

    def __getitem__(self, name: str) -> Seat:
        return self.seats[name]

    def process(self, name: str) -> Process:
        process = self.seats[name].process
        assert process is not None, f"{name} does not run"
        return process

    def start(self) -> None:
        for seat in self.seats.values():
            seat.start()

    def add_client(self, pause_s: float = 1e9, timeout_s: float = 30.0) -> Client:
        client = Client(self, len(self.clients) + 1, pause_s, timeout_s)
        self.clients.append(client)
        return client

    # -- queries -------------------------------------------------------------------------------------------------------------

    def running(self) -> list[Process]:
        return [seat.process for seat in self.seats.values() if seat.process is not None]

    def leader(self) -> Process | None:
        """Return the leader with the highest term, if there is any leader."""
        leaders = [process for process in self.running() if process.node.role == LEADER]
        return max(leaders, key=lambda process: process.node.term, default=None)

    def members(self) -> Membership:
        """Return the leader's membership or, without a leader, the newest one that a running node has applied."""
        leader = self.leader()
        if leader is not None:
            return leader.raft_log.membership
        return max(
            (process.raft_log.membership_at(process.machine.index) for process in self.running()),
            key=lambda membership: (membership.index, len(membership.members)),
        )

    def wait_for_leader(self, limit_s: float = 10.0) -> Process:
        if not self.world.run_while(lambda: self.leader() is None, limit_s, 0.01):
            raise Violation(f"no leader within {limit_s} s")
        leader = self.leader()
        assert leader is not None
        return leader

    def elect(self, name: str, limit_s: float = 10.0) -> Process:
        """Make node `name` the leader, by a leadership transfer or by letting its election timer fire first."""

        asked_at = -1.0

        def undecided() -> bool:
            nonlocal asked_at
            leader = self.leader()
            if leader is not None and leader.name == name:
                return False
            if leader is not None and self.network.is_clear(leader.name, name):
                if self.world.now - asked_at > 0.5:
                    asked_at = self.world.now
                    leader.transfer(name, Attempt(lambda _: None))
                return True
            for process in self.running():
                process.node._election_at = process.node._clock() + (0.0 if process.name == name else 1.0)
            self.process(name).post(lambda: None)
            return True

        if not self.world.run_while(undecided, limit_s, 0.02):
            raise Violation(f"{name} was not elected within {limit_s} s")
        return self.process(name)

    def ask(self, name: str, op: Op, session: int = 99, seq: int = 1, padding: int = 0) -> list[Answer]:
        """Send `op` to one node, without retries. Return a list to which the answer will be appended."""
        answers: list[Answer] = []
        call = Call(f"to {name}", op, self.world.now)
        self.direct_calls.append(call)

        def reply(answer: Answer) -> None:
            answers.append(answer)
            if not isinstance(answer, Exception | str):
                call.answer, call.returned_at = answer, self.world.now

        command = None if op.kind == "read" else Command(session, seq, op, padding)
        self.process(name).ask(Attempt(reply, op, command))
        return answers

    def call(self, op: Op, client: Client | None = None, limit_s: float = 15.0) -> Call:
        """Run `op` on a client and wait for the answer."""
        call = (client or self.add_client()).run(op)
        if not self.world.run_while(lambda: call.answer is None, limit_s, 0.01):
            raise Violation(f"liveness: no answer to {op} within {limit_s} s")
        return call

    # -- the end of a run ----------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Remove all faults, resume paused nodes, and restart stopped nodes unless they have refused to start."""
        self.network.heal()
        self.network.conditions = RELIABLE
        self.client_loss = 0.0
        for seat in self.seats.values():
            seat.disk.full = False
            seat.disk.plan(0, Fault.POWER)
            if seat.process is not None:
                seat.process.resume()
            elif not seat.refusal:
                seat.start()

    def heal_and_settle(self) -> None:
        self.heal()
        self.settle()

    def settle(self) -> None:
        """After `heal`, stop the clients and check that a write succeeds, the members converge and the history is valid."""
        for client in self.clients:
            client.stopped = True
        self.call(Op("add", "n0", "1"), limit_s=SETTLE_S)
        if not self.world.run_while(lambda: not self._agreed(), SETTLE_S):
            states = {p.name: (p.machine.index, p.node.commit_index, p.node.role) for p in self.running()}
            raise Violation(f"liveness: the members do not agree after {SETTLE_S} s: {states}")
        dumps = {process.machine.dump() for process in self._members_running()}
        if len(dumps) != 1:
            raise Violation("state-machine safety: the states differ although their digests do not")
        history.check([*self.direct_calls, *(call for client in self.clients for call in client.history)])

    def _members_running(self) -> list[Process]:
        members = self.members()
        return [process for process in self.running() if process.name in members]

    def _agreed(self) -> bool:
        """Return whether all running members have applied every committed entry and have the same digest."""
        processes = self._members_running()
        last = max(self.laws.committed, default=0)
        return (
            all(process.machine.index == last for process in processes)
            and len({process.machine.digest for process in processes}) == 1
        )
