"""The virtual time that the copies and the arithmetic of a merge take in one simulated process."""

from functools import partial

from gossamer.core.process.cores import THREADS_MAX
from gossamer.decoupled.codec_costs import costs_with
from gossamer.decoupled.costs import MergeWork, SiteWork, syncer_threads
from gossamer.sim.clock import sleep_until_ns, to_ns
from gossamer.sim.disk_clock import READ_BYTES
from gossamer.sim.run_state import RunState


class MergeClock:
    """Lets the time of `decoupled.costs` pass, for the model that the run is timed as."""

    def __init__(self, run: RunState, peer_id: int) -> None:
        self._run = run
        self._peer_id = peer_id
        timing = run.timing
        ranks = timing.ranks or 1
        threads = syncer_threads(timing.syncer_cores or THREADS_MAX)
        codec = timing.payload_dtype or run.method.codec_in_use
        site = SiteWork(
            model_values=timing.parameters or run.engine.layout.numel,
            ranks=ranks,
            is_on_cpu=bool(timing.trains_on_cpu),
            plain_bf16=bool(timing.plain_bf16),
        )
        on_cpu = costs_with(codec, site.model_values)
        costs, cores = (on_cpu, threads) if peer_id in run.syncers else (site.costs(on_cpu), ranks)
        self._value_s = {
            MergeWork.ENCODE: costs.encode_s / ranks,
            MergeWork.DECODE: costs.decode_s / threads,
            MergeWork.STEP: costs.step_s / threads,
            MergeWork.APPLY: costs.apply_s / ranks,
            MergeWork.FACTORS: costs.product_s / cores,
            MergeWork.REPLAY: costs.apply_s / cores,
            MergeWork.DISK: 1 / timing.disk_bytes_per_s,
        }
        self._loop_s = partial(site.pause_s, num_fragments=1, on_cpu=on_cpu)

    async def spend(self, work: MergeWork, num_values: int) -> None:
        """Wait for the time of this work on `num_values` of the trained model."""
        run = self._run
        timed_values = num_values * run.size_scale
        if work is MergeWork.DISK:
            run.disks[self._peer_id].clock.interpose(READ_BYTES, num_values)
        if work in self._value_s:
            seconds = timed_values * self._value_s[work]
            run.stats[self._peer_id].arithmetic_s += seconds
        else:
            seconds = self._loop_s(timed_values) / 2  # one of two directions
        await sleep_until_ns(run.loop.time_ns() + to_ns(seconds))
        await run.thaw(self._peer_id)
