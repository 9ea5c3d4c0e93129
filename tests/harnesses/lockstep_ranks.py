"""The prepared loaders of several sites' ranks in one process, without a model or a network.

Each rank is a thread. Only one runs at a time, in a fixed order, so that results are repeatable and
each rank can have its own `RANK` in the environment.
"""

import itertools
import os
import threading
from collections import defaultdict
from functools import partial
from multiprocessing.process import BaseProcess
from queue import SimpleQueue
from types import SimpleNamespace
from unittest import mock

from gossamer.cluster.process.data.claims import StreamClaims
from gossamer.program.loaders import LoaderRun, prepared_loader
from gossamer.runtime.order.division import Division
from gossamer.runtime.order.messages import Grant
from gossamer.runtime.order.queue import QueueSettings, StepQueue
from gossamer.runtime.order.ranges import NONE
from gossamer.runtime.order.stream_places import Dealer, StreamRequest


class LockstepRun:
    """A synchronous run whose sites have so many `ranks`; `make(site, rank)` returns a loader."""

    def __init__(self, make, ranks):
        self._make, self._ranks = make, ranks
        self._all = [(site, rank) for site, count in enumerate(ranks) for rank in range(count)]
        self._waiting, self._turn = list(self._all), threading.Condition()
        self._posted, self._taken, self._reading = defaultdict(list), NONE, {}
        self._errors, self._batches = [], {}
        self._to_fork = SimpleQueue()  # processes; None: a rank has ended
        self.dealt_shards = 0

    def batches(self, steps):
        """Return the batches of all ranks in each step.

        The calling thread forks the loaders' processes, as in a program. A fork frees what other
        threads hold, and crashes if that is a process group which an earlier test has left there.
        """
        threads = [threading.Thread(target=self._run_rank, args=(steps, m)) for m in self._all]
        start, forked = BaseProcess.start, SimpleQueue()

        def start_by_caller(process):
            self._to_fork.put(process)
            forked.get()

        with mock.patch.dict(os.environ), mock.patch.object(BaseProcess, "start", start_by_caller):
            for thread in threads:
                thread.start()
            for _ in threads:
                for process in iter(self._to_fork.get, None):
                    forked.put(start(process))
            for thread in threads:
                thread.join()
        if self._errors:
            raise self._errors[0]
        return list(zip(*map(self._batches.get, self._all), strict=True))

    def _run_rank(self, steps, member):
        with self._turn:
            try:
                self._await_turn(member)
                self._batches[member] = self._read(steps, member)
            except Exception as error:  # noqa: BLE001  `batches` raises the first one
                self._errors.append(error)
            finally:
                self._waiting.remove(member)
                self._turn.notify_all()
                self._to_fork.put(None)

    def _await_turn(self, member):
        self._turn.notify_all()
        self._turn.wait_for(lambda: self._waiting[0] == member)
        os.environ.update(RANK=str(member[1]), WORLD_SIZE=str(self._ranks[member[0]]))

    def _gather(self, topic, group, member, value):
        number = len(self._posted[topic, member])
        self._posted[topic, member].append(value)
        while late := {other for other in group if len(self._posted[topic, other]) <= number}:
            assert late <= {*self._waiting}, "a rank has ended early"
            self._waiting.append(self._waiting.pop(0))
            self._await_turn(member)
        return [self._posted[topic, other][number] for other in group]

    def _deal(self, site, request, beyond_ends):
        others = [slots for other, slots in self._reading.items() if other != site]
        grant = Dealer(request, self._taken | beyond_ends, [*itertools.chain(*others)]).grant()
        self._taken, self._reading[site] = self._taken | beyond_ends | grant.places, grant.reading
        return grant

    def _read(self, steps, member):
        (site, rank), sites, queue = member, len(self._ranks), None
        in_site = partial(self._gather, "site", [m for m in self._all if m[0] == site], member)
        in_run = partial(self._gather, "run", self._all, member)
        run = LoaderRun(
            seed=3, site=site, sites=sites, rank=rank, ranks=self._ranks[site], queue=lambda: queue,
            exchange=lambda data, is_final: tuple(dict(in_run((site, data))).values()),
            of_all_ranks=in_site,
        )  # fmt: skip
        loader = prepared_loader(self._make(site, rank), run, shard=True)
        settings = QueueSettings(
            division=Division.of(loader.batching()), site=site, size=loader.site_batch, step=0,
            last_step=steps, inner_steps=5, prefetched=loader.prefetched_steps,
        )  # fmt: skip
        queue = StepQueue(settings, lambda _: Grant())
        self.dealt_shards = shards = loader.dealt_shards
        queue.supply = StreamClaims(
            SimpleNamespace(ask_for_stream=partial(self._deal, site)),
            in_site,
            lambda tell: in_site(None if rank else tell())[0],
            StreamRequest(shards=shards, ranks=(), homes=(-(-site * shards // sites),)),
        )
        batches, read = (batch for _ in range(steps) for batch in loader), []
        for _ in range(steps):
            read.append(next(batches))
            loader.count_step()
            queue.advance()
            in_run(None)
        batches.close()
        loader.close()
        return read
