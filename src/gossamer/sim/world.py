"""A simulated run: the processes of all workers and syncers on one virtual clock.

A worker's process takes part as in the cluster runtime (`sim.worker`). It ends after the last
round or with a crash, after which a new process may replace it.
"""

import asyncio
from typing import Any

from gossamer.comm.state import below, put_back
from gossamer.decoupled.anchored_average import ANCHOR, RECORD, Anchored, MergeRecord
from gossamer.errors import (
    Deadlock,
    Interrupted,
    NonFiniteError,
    RunFailed,
    UpdatesRejected,
    WorkerFaulty,
)
from gossamer.runtime.membership.views import note_of
from gossamer.sim.boundaries import Boundaries
from gossamer.sim.checkpoint import Saved
from gossamer.sim.clock import sleep_until_ns, to_ns
from gossamer.sim.context import patience_of
from gossamer.sim.coordinator import SimCoordinator
from gossamer.sim.ending import Ending
from gossamer.sim.faults.schedule import Crash
from gossamer.sim.listener import Listener, StopFlag
from gossamer.sim.run_state import Absence, RunState, SimulationSettings
from gossamer.sim.syncers import Syncers, until_crash
from gossamer.sim.worker import SimWorker
from gossamer.training.engine import Engine


class Simulation:
    """One simulated run.

    Attributes:
        state: the state that its parts share; after the run, its results.
    """

    def __init__(
        self,
        settings: SimulationSettings,
        engine: Engine,
        *,
        header: str,
        listener: Listener,
        stop: StopFlag,
        saved: Saved | None = None,
    ) -> None:
        resumed: dict[str, Any] = {}
        if saved is not None:
            resumed = {
                "start_ns": saved.time_ns,
                "members": saved.members,
                "history": saved.history,
                "next_look": saved.next_look,
            }
        self._saved = saved
        self.state = RunState(settings, engine, header=header, listener=listener, **resumed)
        self._ending = Ending(self.state, stop, -1 if saved is None else saved.round_index)
        self._boundaries = Boundaries(self.state, self._ending, self._can_be_saved, saved)
        self._syncers = Syncers(self.state, self._boundaries)
        self._coordinator = SimCoordinator(self.state, self._boundaries, self._ending)

    def _can_be_saved(self) -> bool:
        """Return whether no worker is joining or leaving, so that a checkpoint may begin."""
        run = self.state
        return {*run.in_method, *run.waiting} == run.processes and self._coordinator.is_settled

    def run(self) -> None:
        """Run to the last round. Raises the error that ends the run before."""
        run = self.state
        try:
            if self._saved is not None:
                self._restore(self._saved)
            steps = run.num_rounds * run.method.inner_steps
            if run.engine.training.tokens is not None:
                steps = run.engine.total_steps
            total = run.num_workers * steps
            run.listener.on_start(total, sum(r.steps_completed for r in run.replicas))
            run.loop.run_until_complete(self._main())
        except Deadlock:
            if not self._has_ended_unnoticed():
                self._explain_deadlock()
                raise
        finally:
            run.loop.close()

    def _has_ended_unnoticed(self) -> bool:
        """Return whether some workers have finished, and the others wait for them in vain.

        This happens where the coordinator has lost its store since, and does not know that the run
        is over. In the cluster runtime the others time out after a while.
        """
        run = self.state
        return bool(run.finished) and run.membership.phase == "gathering"

    def _explain_deadlock(self) -> None:
        """Raise `RunFailed` where no worker is left, or those that are left have no state."""
        at = f"at {self.state.loop.time():.1f} s"
        if len(self.state.absences) == len(self.state.workers):
            reason = list(self.state.absences.values())[-1].reason
            raise RunFailed(f"all workers are lost {at}: {reason}") from None
        if self.state.membership.phase == "gathering":
            raise RunFailed(
                f"all workers are lost {at}, and those that returned cannot continue: "
                f"{note_of(self.state.membership)}"
            ) from None

    def _check_state_is_left(self) -> None:
        """Raise `RunFailed` where neither a process nor a disk has the run's state any more.

        Random crashes keep the clock going for ever; without them this is a deadlock.
        """
        run = self.state
        membership = run.membership
        if not run.settings.faults.crash_rate:
            return
        if membership.phase != "gathering" or not membership.history:
            return
        is_saved = any(run.disks[w].offer(membership.run_id).numbers for w in run.workers)
        if not (run.in_method or run.finished or is_saved):
            raise RunFailed(
                f"all workers are lost by {run.loop.time():.1f} s, and none has a checkpoint to "
                f"continue from: set run.checkpoint_every, or fewer crashes"
            )

    async def _main(self) -> None:
        tasks = [
            self.state.loop.create_task(self._run_processes(worker), name=f"worker-{worker}")
            for worker in self.state.workers
        ]
        tasks += self._syncers.start()
        for task in tasks:
            task.add_done_callback(self._on_task_done)
        try:
            await self._ending.over
        finally:
            for task in tasks:
                task.cancel()
            for task in tasks:
                await asyncio.wait([task])
            self._boundaries.abandon_checkpoints()  # they cannot be completed any more

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """End the run with the error that a worker's task has raised, such as the user's own."""
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._ending.fail(error)

    async def _run_processes(self, worker: int) -> None:
        """Run a worker's processes, one after the other."""
        process = await self._first_process(worker)
        while process is not None:
            crash = await self._run_process(process)
            if crash is None:
                break
            process = await self._await_return(worker, crash)
        self._ending.end_if_all_done()

    async def _first_process(self, worker: int) -> SimWorker | None:
        saved = self._saved
        state = None
        if worker in self.state.finished:
            return None
        if saved is not None:
            own = saved.processes[worker]
            if own.absence is not None:
                return await self._await_return(worker, own.absence)
            # In the saved run it worked until then, and those that were ahead waited for it.
            patience_of(self.state, worker, lambda: True, lambda topic, message: None)
            await sleep_until_ns(own.time_ns)
            blank = self.state.method.init(self.state.replicas[worker])
            state = own.state(blank)
        elif worker in self.state.newcomers:
            index = self.state.newcomers.index(worker)
            comes_ns = to_ns(self.state.settings.faults.join_times[index])
            return await self._await_return(worker, Absence(comes_ns, "has yet to come"))
        process = SimWorker(self.state, self._boundaries, self._coordinator, worker, state)
        process.connect_as_founder(self.state.membership.seats[worker].incarnation)
        return process

    async def _await_return(self, worker: int, absence: Absence) -> SimWorker | None:
        """Wait until the worker returns, with a new process; None where it stays away."""
        self.state.absences[worker] = absence
        if absence.return_ns is None:
            return None
        self._ending.end_if_all_done()
        await sleep_until_ns(absence.return_ns)
        self._check_state_is_left()
        self._boundaries.abandon_checkpoints()
        del self.state.absences[worker]
        self.state.messages.revive(worker)
        optimizer = self.state.replicas[worker].optimizer
        if optimizer is not None:  # its state ended with the process before
            optimizer.load_state_tensors({})
        return SimWorker(self.state, self._boundaries, self._coordinator, worker)

    async def _run_process(self, process: SimWorker) -> Absence | None:
        """Run a worker's process; returns None when it is done with the run, else its absence."""
        run, worker = self.state, process.peer_id
        run.processes.add(worker)
        try:
            state = await until_crash(run, worker, f"process-{worker}", process.run())
        except (Interrupted, NonFiniteError, UpdatesRejected, WorkerFaulty) as error:
            self._coordinator.send_event(
                process, process.leaves(process.cause_of(error), str(error))
            )
            if isinstance(error, Interrupted):
                run.stats[worker].drained_ns = run.loop.time_ns()
            return self._ends(process, Absence(None, str(error)))
        if isinstance(state, Crash):
            run.disks[worker].end_process()
            if state.loses_disk:
                run.disks[worker].erase()
            return self._ends(process, Absence(state.return_ns, "crashed"))
        if state is not None:
            self._coordinator.finish(process, process.leaves("finished", "did the last round"))
        self._left(process)
        return None

    def _left(self, process: SimWorker) -> None:
        """Note that a process no longer takes part."""
        self.state.processes.remove(process.peer_id)
        self.state.in_method.discard(process.peer_id)
        self._coordinator.closed(process)
        self.state.notify_syncers()

    def _ends(self, process: SimWorker, absence: Absence) -> Absence:
        """Note that a process has ended, and drop what it had in memory."""
        worker = process.peer_id
        process.close()
        self.state.stats[worker].ends(self.state.loop.time_ns())
        self._boundaries.abandon_checkpoints()
        self.state.messages.kill(worker)
        self.state.letters.gone(worker)
        self._left(process)
        return absence

    # ------------------------------------------------------------------------------------ resume

    def _restore(self, saved: Saved) -> None:
        """Restore the run as it was when the checkpoint began, and each process as it was saved."""
        run = self.state
        for peer_id, own in saved.processes.items():
            run.stats[peer_id] = own.stats
            run.trace.restore(peer_id, own.chain)
            if own.absence is not None:
                run.messages.kill(peer_id)
            elif peer_id in run.newcomers:
                run.messages.revive(peer_id)
            if peer_id in run.syncers:
                self._syncers.restore(peer_id, own)
            else:
                put_back(run.replicas[peer_id], own.tensors, own.progress)
                if own.scalars is None and RECORD in own.tensors:
                    record = MergeRecord.decoded(own.tensors[RECORD])
                    run.anchored[peer_id] = Anchored(record, own.tensors[ANCHOR])
                if own.absence is not None:
                    run.absences[peer_id] = own.absence
            run.disks[peer_id].refill(own.disk, below("disk.", own.tensors))
        run.finished = set(saved.finished)
        run.in_method = saved.resuming.difference(run.syncers)
        run.lost = list(saved.lost)
        run.ledger.load(saved.ledger)
        run.num_joins = saved.num_joins
        saved.restore_network(run)
