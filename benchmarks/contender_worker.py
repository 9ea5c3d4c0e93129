"""One process of a contender (`contenders.py`): a worker, or the server at which workers meet.

A worker does a round when it is told to. After one line on its standard input it takes an inner
step and answers; after a second one it ends the round, and answers with the times of that.
The interpreters of torchft and PCCL run this file too, so each system imports its own library.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor

TENSORS = 32
OUTER_RATE, OUTER_MOMENTUM = 0.7, 0.9
TIMEOUT_S = 900.0
PCCL_MEETING_S = 25


@dataclass(frozen=True)
class Setup:
    """What all processes of a contender are told.

    Args:
        system: a key of `SYSTEMS`.
        connections: of "plain" and "pccl", to each peer.
        method, settings: of "gossamer".
    """

    system: str
    parameters: int
    workers: int = 2
    connections: int = 1
    method: str = "diloco"
    settings: dict[str, Any] = field(default_factory=dict)
    has_tls: bool = False
    has_checkpoints: bool = False
    has_one_port: bool = False
    threads: int = 1
    device: str = "cpu"

    @property
    def sent_bytes(self) -> int:
        """Return what each worker has to send in an all-reduce in fp32."""
        return 4 * self.parameters * 2 * (self.workers - 1) // self.workers


@dataclass(frozen=True)
class Place:
    """One process's place among those of a contender.

    Args:
        server: HOST:PORT at which the workers meet.
        worker: its index; None: it is that server.
        host, port: at which a worker listens.
    """

    server: str
    folder: str
    worker: int | None = None
    host: str = "127.0.0.1"
    port: int = 0


def wait_for_word() -> None:
    if not sys.stdin.readline():
        os._exit(0)  # the benchmark has ended, and the threads of some systems would not


class Stopwatch:
    """Times the end of each round, from the word that starts it on all workers."""

    def __init__(self) -> None:
        self._answers = os.fdopen(os.dup(1), "w", encoding="utf-8")
        os.dup2(2, 1)  # libraries print too
        self._began = self._ended = (time.perf_counter(), time.process_time())
        self._idle_cores = 0.0

    def wait_for_turn(self, figures: dict[str, float]) -> None:
        """Answer, and wait until the next inner step is due."""
        print(json.dumps(figures), file=self._answers, flush=True)
        self._ended = (time.perf_counter(), time.process_time())
        wait_for_word()
        wall_s, cpu_s = self._since(self._ended)
        self._idle_cores = cpu_s / wall_s

    def start(self) -> None:
        """Say that the inner step is done, and wait until all workers' are."""
        print("{}", file=self._answers, flush=True)
        wait_for_word()
        self._began = (time.perf_counter(), time.process_time())

    def stop(self) -> dict[str, float]:
        """Return the times since `start`, and the CPU that the wait for this turn took."""
        wall_s, cpu_s = self._since(self._began)
        return {"pause_s": wall_s, "cpu_s": cpu_s, "idle_cores": self._idle_cores}

    @staticmethod
    def _since(then: tuple[float, float]) -> tuple[float, float]:
        return time.perf_counter() - then[0], time.process_time() - then[1]


def peak_bytes() -> int:
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


class Loop:
    """A training loop whose rounds have one inner step, with a constant gradient."""

    def __init__(self, setup: Setup, worker: int, watch: Stopwatch) -> None:
        import torch

        torch.set_num_threads(setup.threads)
        if setup.device == "toy":
            sys.path.append(str(Path(__file__).parents[1] / "tests"))
            import toy_device

            toy_device.register()
        self._setup, self._watch = setup, watch
        self._synchronize = torch.cuda.synchronize if "cuda" in setup.device else lambda _: None
        torch.manual_seed(0)
        first = torch.randn(setup.parameters // TENSORS)
        self.model = torch.nn.ParameterList(first.roll(i).to(setup.device) for i in range(TENSORS))
        torch.manual_seed(1 + worker)
        # One for all tensors, as all contenders are in memory together.
        self._gradient = torch.randn_like(first).to(setup.device)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3)
        # The first hook: torchft ends a round in a later one.
        self.optimizer.register_step_post_hook(self._after_step)
        self._bytes_alone = peak_bytes()

    def _after_step(self, *_: object) -> None:
        self._synchronize(self._setup.device)
        self._watch.start()

    def run(self, end_round: Callable[[], object]) -> None:
        """Do rounds until the process ends."""
        copy = {"copy_s": self._copy_s()} if self._setup.has_checkpoints else {}
        figures: dict[str, float] = {}
        while True:
            self._watch.wait_for_turn(figures)
            for parameter in self.model:
                parameter.grad = self._gradient
            self.optimizer.step()
            end_round()
            self._synchronize(self._setup.device)
            figures = self._watch.stop() | copy
            figures["memory_p"] = (peak_bytes() - self._bytes_alone) / (4 * self._setup.parameters)
            figures["last_value"] = self.model[-1].detach()[-1].item()

    def _copy_s(self) -> float:
        """Return the time to copy as much as parameters and outer momentum to new memory."""
        began_s = time.perf_counter()
        _ = [tensor.detach().to("cpu", copy=True) for tensor in (*self.model, *self.model)]
        return time.perf_counter() - began_s

    def run_by_hand(self, all_reduce: Callable[[Tensor], object]) -> None:
        """Run DiLoCo on one flat vector, with a function that sums a vector in place."""
        import torch

        parameters = torch.nn.utils.parameters_to_vector(self.model.parameters()).detach()
        torch.nn.utils.vector_to_parameters(parameters, self.model.parameters())  # views from now
        anchor = parameters.clone()
        velocity = torch.zeros_like(anchor)
        total = torch.empty_like(anchor)
        share = 1 / self._setup.workers

        def end_round() -> None:
            all_reduce(torch.sub(anchor, parameters, out=total))
            velocity.mul_(OUTER_MOMENTUM).add_(total, alpha=share)
            anchor.sub_(total, alpha=OUTER_RATE * share)
            anchor.sub_(velocity, alpha=OUTER_RATE * OUTER_MOMENTUM)
            parameters.copy_(anchor)

        self.run(end_round)


# ------------------------------------------------------------------------------------------ systems


def dialled(address: str) -> socket.socket:
    """Return a connection, as soon as something listens at `address`."""
    host, _, port = address.partition(":")
    while True:
        try:
            return socket.create_connection((host, int(port)))
        except ConnectionRefusedError:
            time.sleep(0.1)


def plain(setup: Setup, place: Place, worker: int, watch: Stopwatch) -> None:
    """Exchange the model's bytes with the other worker, evenly over plain TCP connections."""
    if worker == 0:
        with socket.create_server((place.host, int(place.server.partition(":")[2]))) as server:
            ends = [server.accept()[0] for _ in range(setup.connections)]
    else:
        ends = [dialled(place.server) for _ in range(setup.connections)]
    share = bytes(setup.sent_bytes // setup.connections)

    def receive(end: socket.socket) -> None:
        buffer = bytearray(1 << 20)
        missing_bytes = len(share)
        while missing_bytes:
            count = end.recv_into(buffer, min(missing_bytes, len(buffer)))
            if count == 0:
                raise ConnectionError("the other end has left")
            missing_bytes -= count

    threads = ThreadPoolExecutor(2 * setup.connections)
    watch.wait_for_turn({})
    while True:
        watch.start()
        sending = [threads.submit(end.sendall, share) for end in ends]
        for work in [*sending, *(threads.submit(receive, end) for end in ends)]:
            work.result()
        watch.wait_for_turn(watch.stop())


def with_gloo(setup: Setup, place: Place, worker: int, watch: Stopwatch) -> None:
    """Run DiLoCo by hand, with gloo's all-reduce."""
    from torch import distributed

    loop = Loop(setup, worker, watch)
    store = f"file://{place.folder}/store"
    distributed.init_process_group("gloo", store, rank=worker, world_size=setup.workers)
    loop.run_by_hand(distributed.all_reduce)


def with_pccl(setup: Setup, place: Place, worker: int, watch: Stopwatch) -> None:
    """Run DiLoCo by hand, with one concurrent all-reduce of PCCL for each pooled connection."""
    import pccl

    loop = Loop(setup, worker, watch)
    signal.alarm(PCCL_MEETING_S)  # ends this process; see `Contender.wait_until_ready`
    peers = pccl.Communicator(place.server, p2p_connection_pool_size=setup.connections)
    peers.connect(n_attempts=PCCL_MEETING_S)
    while peers.get_attribute(pccl.Attribute.GLOBAL_WORLD_SIZE) < setup.workers:
        peers.update_topology()
        time.sleep(0.1)
    signal.alarm(0)
    operand = pccl.ReduceOperandDescriptor(pccl.DataType.FLOAT)
    exact = pccl.QuantizationOptions(pccl.DataType.FLOAT, pccl.QuantizationAlgorithm.NONE)

    def all_reduce(vector: Tensor) -> None:
        operations = [
            pccl.ReduceOpDescriptor.from_torch(
                part, part, pccl.ReduceDescriptor(len(part), pccl.ReduceOp.SUM, tag, operand, exact)
            )
            for tag, part in enumerate(vector.chunk(setup.connections))
        ]
        peers.all_reduce_multiple_with_retry(operations, max_in_flight=setup.connections)

    loop.run_by_hand(all_reduce)


@contextmanager
def torchft_manager(server: str, worker: int, workers: int) -> Iterator[Any]:
    """Yield torchft's manager of one replica group of one rank, and keep its store open."""
    import torch
    import torchft

    dialled(server).close()  # a manager gives up soon
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    yield torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=TIMEOUT_S)),
        state_dict=dict,
        load_state_dict=lambda state: None,
        min_replica_size=workers,
        use_async_quorum=False,
        init_sync=False,
        replica_id=f"worker-{worker}",
        rank=0,
        world_size=1,
        hostname="127.0.0.1",
        store_addr="127.0.0.1",
        store_port=store.port,
        lighthouse_addr=f"http://{server}",
    )


def with_torchft(setup: Setup, place: Place, worker: int, watch: Stopwatch) -> None:
    """Run torchft's DiLoCo."""
    import torch
    from torchft.local_sgd import DiLoCo

    loop = Loop(setup, worker, watch)
    outer = torch.optim.SGD(
        loop.model.parameters(), lr=OUTER_RATE, momentum=OUTER_MOMENTUM, nesterov=True
    )
    with (
        torchft_manager(place.server, worker, setup.workers) as manager,
        DiLoCo(manager, [loop.model], loop.optimizer, outer, sync_every=1),
    ):
        loop.run(lambda: None)


def with_gossamer(setup: Setup, place: Place, worker: int, watch: Stopwatch) -> None:
    """Run a method of Gossamer around the loop."""
    from gossamer import join
    from gossamer.methods import build_method

    loop = Loop(setup, worker, watch)
    with join(
        place.server,
        method=build_method(setup.method, {"inner_steps": 1, **setup.settings}),
        model=loop.model,
        optimizer=loop.optimizer,
        worker=worker,
        listen=f"{place.host}:{place.port}",
        certificates=f"{place.folder}/certs" if setup.has_tls else None,
        folder=f"{place.folder}/run" if setup.has_checkpoints else None,
        **({"data_port": place.port} if setup.has_one_port else {}),
    ) as run:
        loop.run(run.step)


SYSTEMS = {
    "plain": plain,
    "gloo": with_gloo,
    "pccl": with_pccl,
    "torchft": with_torchft,
    "gossamer": with_gossamer,
}


def serve(setup: Setup, address: str) -> None:
    """Be torchft's lighthouse or PCCL's master."""
    if setup.system == "torchft":
        from torchft.coordination import LighthouseServer

        server = LighthouseServer(bind=address, min_replicas=setup.workers)
    else:
        from pccl import MasterNode

        server = MasterNode(address)
        server.run()
    wait_for_word()


def main() -> None:
    setup, place = Setup(**json.loads(sys.argv[1])), Place(**json.loads(sys.argv[2]))
    if place.worker is None:
        serve(setup, place.server)
    else:
        SYSTEMS[setup.system](setup, place, place.worker, Stopwatch())


if __name__ == "__main__":
    main()
