"""The state that the parts of a simulated run share: clock, network, replicas, statistics."""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gossamer.comm.all_reduce.segments import TABLE
from gossamer.comm.context import MethodState, Outgoing
from gossamer.comm.ledger import Ledger
from gossamer.comm.state import progress_of, put_back, tensors_by_name
from gossamer.core.checks import WORKERS_MAX, check_limit, prefixed
from gossamer.core.seeding import derive_seed
from gossamer.decoupled.anchored_average import Anchored
from gossamer.decoupled.letters import NOTHING
from gossamer.decoupled.messages import Metadata, Remainder
from gossamer.methods.base import Method
from gossamer.notices import NoticeRecord
from gossamer.runtime.advice import MethodAdvice
from gossamer.runtime.compiling import prepare_kernels
from gossamer.runtime.ending.final_average import BUFFERS
from gossamer.runtime.guard.alarms import GUARD_EVENTS
from gossamer.runtime.measure.data_balance import CODE, BalanceWatch
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.measure.site_shares import SiteWork
from gossamer.runtime.membership import persistence as stored
from gossamer.runtime.membership.records import LEFT_IN_ORDER
from gossamer.runtime.membership.settings import FIRST_STEP_S, FoundingSettings
from gossamer.runtime.membership.spec import Moments, RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.performance.bottlenecks import BottleneckWatch
from gossamer.runtime.performance.costs import ArithmeticTime, ModelSize
from gossamer.runtime.performance.goodput import SiteTime
from gossamer.runtime.progress import Progress
from gossamer.sim.clock import VirtualLoop, sleep_until_ns
from gossamer.sim.compute import BYTES_PER_VALUE, ComputeModel, Timing
from gossamer.sim.disks import Disk, DiskClock, SaveRounds
from gossamer.sim.faults.schedule import FaultPlan
from gossamer.sim.faults.settings import Faults
from gossamer.sim.listener import Listener
from gossamer.sim.network.letters import SimLetters
from gossamer.sim.network.links import Network, SimNetwork
from gossamer.sim.network.messages import SimMessages
from gossamer.sim.network.transport import SimEndpoint
from gossamer.sim.trace import Trace
from gossamer.training.engine import Engine
from gossamer.training.layout import ParameterLayout


@dataclass
class Absence:
    """A worker's absence: its reason, and when it ends (nanoseconds; None: never)."""

    return_ns: int | None
    reason: str


@dataclass
class Lifetime(Progress):
    """A worker's work over all its processes; times in nanoseconds of virtual time."""

    alive_since_ns: int | None = None
    alive_ns: int = 0  # of earlier processes
    finished_ns: int | None = None
    first_ns: int | None = None  # when it first took part
    drained_ns: int | None = None
    has_goodput: bool = True  # False: a part of its life has no such figures; see `open_stats`
    wild_updates: list[int] = field(default_factory=list)  # indices of those that have happened

    def go_back(self, round_index: int) -> None:
        """Count the rounds after `round_index` as lost, as the run begins again from there."""
        if self.settled_rounds > round_index:
            undone_s = (self.settled_rounds - round_index) * self.round_useful_s
            self.lost_s += undone_s
            self.settled_s -= undone_s
            self.settled_rounds = round_index

    def ends(self, now_ns: int) -> None:
        """Note that its process ends now."""
        self.lose_round()
        if self.alive_since_ns is not None:
            self.alive_ns += now_ns - self.alive_since_ns
            self.alive_since_ns = None


def count_peers(method: Method, num_workers: int, faults: Faults) -> int:
    """Return the number of workers, syncers and later joiners of a run.

    Raises `ConfigError` if workers are to join a method that has a fixed number of them.
    """
    newcomers = sum(join.count for join in faults.joins)
    check_limit(num_workers + newcomers, WORKERS_MAX, "faults.joins: workers, with train.workers")
    with prefixed("faults.joins"):
        method.check_growth(num_workers, num_workers + newcomers)
    return num_workers + method.num_syncers + newcomers


DEADLINE_FLOOR_S = 60.0


@dataclass(frozen=True)
class SimulationSettings:
    """The settings that decide the outcome of a simulated run.

    Args:
        cuts_averages: see `gossamer.comm.context.Context`.
        as_programs: start and end as programs with `gossamer.join` do: syncers fetch their first
            weights, and under every method the workers agree on one model, and write it.
    """

    method: Method
    num_workers: int
    num_rounds: int
    seed: int
    network: Network
    timing: Timing
    faults: Faults
    measure: Measure
    checkpoint_every: int | None = None
    checkpoint_dir: Path | None = None
    cuts_averages: bool = True
    as_programs: bool = False
    founding: FoundingSettings = field(default_factory=FoundingSettings)

    @property
    def own_checkpoint_every(self) -> int:
        """The rounds between the checkpoints that each worker keeps in case it crashes; 0: none."""
        if not self.faults.has_crashes:
            return 0
        return self.checkpoint_every or 0

    def save_rounds(self, layout: ParameterLayout) -> SaveRounds:
        """Return the rounds that each worker saves in case it crashes."""
        every = self.own_checkpoint_every
        is_chosen = self.faults.has_crashes and self.checkpoint_every is None
        if every or not is_chosen:
            return SaveRounds(every, first=every)
        timing = self.timing
        return SaveRounds.by_cost(
            (timing.parameters or layout.numel) * layout.dtype.itemsize,
            rate=timing.disk_bytes_per_s,
            round_s=self.method.inner_steps * timing.step_time,
        )


class RunState:
    """The shared state of one simulated run.

    Workers have the peer ids 0 .. num_workers - 1. Syncers follow, then workers that join later.

    Args:
        header: the run's settings as JSON.
        start_ns: the clock, of a run that is resumed.
        members: the saved membership of such a run, see `gossamer.runtime.membership.persistence`.
        next_look: when the coordinator next checks for expired leases, in ns, and whether
            the run has to continue until then; None: no lease can run out.
        history: its events so far.
    """

    model: dict[str, Any] | None = None  # its description, for checkpoints
    best_file: Path | None = None  # see `sim.best_model`

    def __init__(
        self,
        settings: SimulationSettings,
        engine: Engine,
        *,
        header: str,
        listener: Listener,
        start_ns: int = 0,
        members: dict[str, Any] | None = None,
        next_look: tuple[int, bool] | None = None,
        history: Sequence[dict[str, Any]] = (),
    ) -> None:
        self.settings = settings
        self.engine = engine
        self.listener = listener
        self.method = settings.method
        self.measure = settings.measure
        self.timing = settings.timing
        self.num_workers = settings.num_workers
        self.num_rounds = settings.num_rounds
        self.seed = settings.seed
        self.header = header
        self.next_look = next_look
        # Abstract to the type checker alone: sockets and signals do not exist in virtual time.
        self.loop = VirtualLoop(start_ns)  # type: ignore[abstract]
        num_peers = count_peers(self.method, self.num_workers, settings.faults)
        self.plan = FaultPlan(settings.faults, num_peers, self.seed, num_training=self.num_workers)
        self.syncer_sites = self._syncer_sites(num_peers)
        self.network = self._new_network(num_peers)
        self.compute = ComputeModel(settings.timing, self.plan, self.num_workers, self.seed)
        self.ledger = Ledger()
        self.trace = Trace(num_peers, header, self.loop.time_ns)
        self.messages = SimMessages(self.loop, self.network, num_peers)
        self.letters = SimLetters(
            self.network, num_peers, self.messages.is_alive, self._count_lost_letter
        )
        self.endpoints = [self._new_endpoint(peer_id) for peer_id in range(num_peers)]
        rows, self.replicas = engine.new_replicas(num_peers)
        prepare_kernels(self.method, rows, self.replicas[0].layout.numel)
        planned = self.num_workers + self.method.num_syncers
        self.syncers = tuple(range(self.num_workers, planned))
        self.newcomers = tuple(range(planned, num_peers))
        self.workers = (*range(self.num_workers), *self.newcomers)
        for peer_id in self.newcomers:
            self.messages.kill(peer_id)  # it has no process yet
        self.rows = rows if self.newcomers else rows[: self.num_workers]
        self.stats = [Lifetime() for _ in range(num_peers)]
        self.history: list[dict[str, Any]] = list(history)
        self.lost: list[dict[str, Any]] = []
        self._begin_tracking_workers()
        self.syncer_states: dict[int, MethodState] = {}  # as at the last merge of each
        self.syncer_absences: dict[int, Absence] = {}
        self.num_joins = 0
        self.new_norms = asyncio.Event()  # a worker has published the norms of its updates
        dtype = settings.timing.payload_dtype
        self._bytes_per_value = None if dtype is None else BYTES_PER_VALUE[dtype]
        self.size_scale = (settings.timing.parameters or engine.layout.numel) / engine.layout.numel
        self.disks = self._new_disks(num_peers)
        self.deadline_s = settings.network.deadline or self._derived_deadline()
        self.spec = self._new_spec()
        self.membership = self._new_membership(members)
        self.owners = self.membership.owners  # see `sim.coordinator`
        self._begin_watching(num_peers)

    def _begin_tracking_workers(self) -> None:
        self.processes: set[int] = set()  # workers that have a process
        self.in_method: set[int] = set()  # workers that take part
        self.waiting: dict[int, MethodState] = {}  # of workers that wait for the final model
        self.agreed_ns: dict[int, int] = {}  # when each worker had it
        self.written_ns = 0  # when the last of a program's workers had written it
        self.own_parameters: dict[int, Tensor] = {}  # of a recipe's workers, from before that
        self.finished: set[int] = set()  # workers that have done the last round
        self.finishing: set[int] = set()  # those of them whose result has no verdict yet
        self.absences: dict[int, Absence] = {}  # of workers without a process
        self.anchored: dict[int, Anchored | None] = {}  # by worker, at its last boundary

    def _begin_watching(self, num_peers: int) -> None:
        self._bottlenecks = BottleneckWatch(self.method, self.num_workers)
        self.work = [SiteWork()] * num_peers  # since the run was begun or resumed
        self._balance = BalanceWatch(self.method, self.num_workers)
        self.advice = MethodAdvice(self.method, self.advise, self._has_no_faults, knows_faults=True)

    def _has_no_faults(self, peer_id: int) -> bool:
        """Return whether nothing is set to fail, and neither this peer nor another has ended."""
        network = self.settings.network
        by_chance = network.failure_probability or network.corruption_probability
        has_losses = self.lost or not self.messages.is_alive(peer_id)
        return self.settings.faults.is_empty and not by_chance and not has_losses

    def _syncer_sites(self, num_peers: int) -> dict[int, int]:
        """Return the worker at each spread syncer's site; spare ones go to the newcomers."""
        if not self.method.spreads_syncers:
            return {}
        syncers = range(self.num_workers, self.num_workers + self.method.num_syncers)
        workers = (peer_id for peer_id in range(num_peers) if peer_id not in syncers)
        return dict(zip(syncers, workers, strict=False))

    def _new_disks(self, num_peers: int) -> list[Disk]:
        """Return each peer's disk; a syncer at a site shares the worker's time."""
        clocks = [
            DiskClock(
                self.loop,
                self.timing.disk_bytes_per_s,
                self.size_scale,
                partial(self.stats.__getitem__, peer_id),  # a resume replaces them
            )
            for peer_id in range(num_peers)
        ]
        for syncer, worker in self.syncer_sites.items():
            clocks[syncer].beside.append(clocks[worker])
            clocks[worker].beside.append(clocks[syncer])
        rounds = self.settings.save_rounds(self.engine.layout)
        return [Disk(rounds, clock) for clock in clocks]

    def _new_network(self, num_peers: int) -> SimNetwork:
        colocated = self.method.places_beside(self.num_workers)
        return SimNetwork(
            self.loop,
            self.settings.network,
            num_peers,
            self.plan,
            self.seed,
            colocated=colocated,
            hosts=self.syncer_sites,
            num_rounds=self.num_rounds,
        )

    def _count_lost_letter(self, sender: int) -> None:
        self.stats[sender].count_failed_transfer()

    def _new_endpoint(self, peer_id: int) -> SimEndpoint:
        return SimEndpoint(
            self.messages,
            self.letters,
            peer_id,
            weigh=self._weigh,
            note=self.trace.note,
            thaw=self.thaw,
        )

    def _new_spec(self) -> RunSpec:
        given = self.settings
        settings = SharedSettings(
            seed=given.seed,
            deadline_s=self.deadline_s,
            keepalive_s=given.network.keepalive,
            rejoin_moments=given.faults.rejoin_moments or "donor",
            needs_donor=given.faults.rejoin_moments == "donor",
            # A simulation ignores `cluster.first_step`: nothing is loaded or compiled.
            founding=given.founding.model_copy(update={"first_step": FIRST_STEP_S}),
        )
        return RunSpec(
            num_workers=self.num_workers,
            num_rounds=self.num_rounds,
            settings=settings,
            num_syncers=self.method.num_syncers,
            takes_newcomers=self.method.takes_newcomers,
            beside=self.method.places_beside(self.num_workers),
        )

    def _new_membership(self, members: dict[str, Any] | None) -> Membership:
        plan = self.spec
        if members is not None:
            made = stored.load(plan, members, now_s=self.loop.time(), settled=True)
        else:
            run_id = f"{derive_seed(self.seed, 'run'):032x}"
            made = stored.begun(plan, run_id, now_s=self.loop.time())
        made.attendance.data_weights = self.engine.data_weights
        return made

    def _weigh(self, message: Outgoing) -> int:
        """Return the bytes that a message is charged with: its own, or of what it stands for."""
        if message.tag.kind in (Remainder.kind, Metadata.kind):
            if message.payload is NOTHING:
                return 0
            # Without its text, whose length would let the numerics change the timing.
            return self.replicas[0].buffers.nbytes + self.replicas[0].counters.nbytes
        if not message.traffic.is_scaled or message.tag.kind in (TABLE, BUFFERS):
            return message.num_bytes
        payload = message.payload
        is_encoded = payload.dtype is torch.uint8  # bytes of a codec are bytes
        plain_width = self._bytes_per_value or payload.element_size()
        width = 1 if is_encoded else plain_width
        size = math.ceil(round(payload.numel() * self.size_scale) * width)
        return size + 8 * len(message.note or ())

    async def thaw(self, peer_id: int) -> None:
        """Wait until a process is not frozen; only then may it handle what has arrived."""
        now_ns = self.loop.time_ns()
        until_ns = self.plan.hangs[peer_id].covered_until(now_ns)
        if until_ns > now_ns:
            await sleep_until_ns(until_ns)

    @property
    def moments(self) -> Moments:
        """Return whose optimizer state a joiner continues with."""
        if self.method.moments_are_shared:
            return "donor"
        return self.spec.settings.rejoin_moments

    def start_afresh(self, worker: int) -> None:
        """Give a worker the parameters from before the first round."""
        _, (fresh,) = self.engine.new_replicas(1)
        put_back(self.replicas[worker], tensors_by_name(fresh, {}), progress_of(fresh))

    def entered(self, worker: int) -> None:
        """Note that a worker has a state, and runs its method from now on."""
        stats = self.stats[worker]
        if stats.alive_since_ns is None:
            stats.alive_since_ns = self.loop.time_ns()
        if stats.first_ns is None:
            stats.first_ns = self.loop.time_ns()
        stats.finished_ns = None
        self.in_method.add(worker)
        self.notify_syncers()

    def connected(self) -> tuple[int, ...]:
        """Return the workers that take part as far as the membership knows, too; sorted.

        An evicted worker may not know that yet, and still run its method.
        """
        records = self.membership.seats
        return tuple(
            r.worker for r in records if r.worker in self.in_method and r.phase == "running"
        )

    def joiners(self) -> tuple[int, ...]:
        """Return the workers that are getting their state."""
        return tuple(seat.worker for seat in self.membership.seats if seat.phase == "joining")

    def listeners(self) -> tuple[int, ...]:
        """Return the workers that get updates although they do not train."""
        workers = list(self.joiners())
        if self.method.starts_from_syncers(self.num_workers):
            workers += self.waiting
        return tuple(workers)

    def notify_syncers(self) -> None:
        """Wake the syncers and the learners that wait, as a worker has joined or left."""
        for peer_id in (*self.syncers, *self.waiting):
            self.letters.boxes[peer_id].notify()

    def _derived_deadline(self) -> float:
        """Return three times a round on the slowest worker and link, and a minute.

        All workers share the links of the syncers, where there are any.
        """
        timing = self.timing
        network = self.settings.network
        slowest = min(timing.speeds or (1.0,))
        width = BYTES_PER_VALUE[timing.payload_dtype or "fp32"]
        model_bytes = int((timing.parameters or self.engine.layout.numel) * width)
        transfer_s = 0.0
        if self.num_workers > 1:
            pairs = [(a, (a + 1) % self.num_workers) for a in range(self.num_workers)]
            pairs += [pair for link in network.pairs for pair in link.directions()]
            pairs += network.relayed_pairs()
            transfer_s = max(self.network.estimate_ns(a, b, model_bytes) for a, b in pairs) / 1e9
        if self.syncers:
            transfer_s *= max(1.0, len(self.workers) / len(self.syncers))
        round_s = self.method.inner_steps * timing.step_time / slowest + 2 * transfer_s
        return 3 * round_s + DEADLINE_FLOOR_S

    def emit(self, kind: str, fields: dict[str, Any]) -> None:
        """Report an event; measurements and rounds are the run's history."""
        if kind in ("round", "measure", "joined", "resumed", "lost", *GUARD_EVENTS):
            self.history.append({"kind": kind, **fields})
        self.listener.on_event(kind, fields)

    def notify(self, code: str, text: str, *, is_advice: bool = False) -> None:
        """Report a problem of the simulated run; the listener decides whether the user sees it."""
        kind, fields = NoticeRecord(code, text).event()
        if is_advice:
            fields["is_advice"] = True
        self.emit(kind, {**fields, "time_s": self.loop.time()})

    def advise(self, code: str, text: str) -> None:
        """Warn of a bottleneck or a mistake in a method, which may cause other warnings."""
        self.notify(code, text, is_advice=True)

    def model_size(self) -> ModelSize:
        """Return the size of the model that the clock is simulated for."""
        layout = self.engine.layout
        numel = max(1, round(layout.numel * self.size_scale))
        width = self._bytes_per_value or layout.dtype.itemsize
        return ModelSize(
            numel=numel, num_bytes=numel * width, is_mostly_frozen=layout.is_mostly_frozen
        )

    def warn_of_bottlenecks(self) -> None:
        """Say what holds the run back, once that is certain."""
        sums = {w: self.stats[w].sums for w in sorted({*self.connected(), *self._just_finished()})}
        rates = partial(self.network.rates.take, self.loop.time_ns())
        for peer_id in (*sums, *self.syncers):
            spent = ArithmeticTime(total_s=self.stats[peer_id].arithmetic_s, at_s=self.loop.time())
            self._bottlenecks.arithmetic[peer_id] = spent
        for line in self._bottlenecks.look(sums, rates, self.model_size()):
            self.advise("bottleneck", line)
        warning = self._balance.look({worker: self.work[worker] for worker in sums})
        if warning:
            self.advise(CODE, warning)

    def _just_finished(self) -> set[int]:
        """Return the workers that have done the last round, unless each counts its own rounds."""
        return set() if self.syncers else self.finished | self.finishing

    def report_loss(self, loss: dict[str, Any]) -> None:
        """Report a worker that is gone, as lost unless it was drained or rejoins."""
        if loss["cause"] not in ("out_of_sync", "reopening", *LEFT_IN_ORDER):
            self.lost.append(loss)
        self.emit("lost", loss)

    def retire(self, worker: int) -> None:
        """End the time of a worker that is gone for good; an outage that ends counts in full."""
        absence = self.absences.get(worker)
        stats = self.stats[worker]
        never_returns = absence is not None and absence.return_ns is None
        lost_s = [loss["time_s"] for loss in self.lost if loss["worker"] == worker]
        if never_returns and lost_s and stats.drained_ns is None:
            stats.drained_ns = round(lost_s[-1] * 1e9)

    def go_back(self, round_index: int) -> None:
        """Note that the run begins again from a round."""
        if not self.syncers:  # syncers keep what was merged
            for stats in self.stats:
                stats.go_back(round_index)

    def goodput(self, until_s: float) -> float | None:
        """Return the goodput up to a time; see `gossamer.runtime.performance.goodput`."""
        if not all(stats.has_goodput for stats in self.stats):
            return None
        time_s = sum(self.site_times(until_s).values())
        return SiteTime(useful_s=sum(s.useful_s() for s in self.stats), time_s=time_s).goodput

    def site_times(self, until_s: float) -> dict[int, float]:
        """Return the seconds for which each worker has belonged to the run."""
        times = {}
        for worker in self.workers:
            stats = self.stats[worker]
            first_ns = 0 if worker < self.num_workers else stats.first_ns
            if first_ns is not None:
                last_s = until_s if stats.drained_ns is None else stats.drained_ns / 1e9
                times[worker] = max(0.0, last_s - first_ns / 1e9)
        return times

    def utilization(self) -> float:
        """Training time over elapsed time, mean over workers, up to now."""
        now = self.loop.time_ns()
        shares = []
        for stats in (self.stats[worker] for worker in self.workers):
            alive = stats.alive_ns
            if stats.alive_since_ns is not None:
                alive += (stats.finished_ns or now) - stats.alive_since_ns
            if alive:
                shares.append(stats.train_ns / alive)
        return sum(shares) / len(shares) if shares else 0.0
