"""The programs of a rival's real sites: PyTorch's DDP, and torchft's streaming DiLoCo."""

import json
import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

from heats import SITES
from rival_training import Replica, outer_optimizer
from rivals import Rival
from safetensors.torch import load_file, save_file
from torch import distributed, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from gossamer.lab.plan.data_parallel import OVERLAP
from tasks import Task

KILLED_SITE = 1
LIGHTHOUSE_PORT = 7700
TIMEOUT = timedelta(minutes=10)
_HOOK_STATE = ("error_dict", "p_memory_dict", "q_memory_dict")


@dataclass(frozen=True)
class Course:
    """What all sites of a run are told.

    Attributes:
        steps_s: the real time to which each site stretches its computation.
        kill_step: the steps after which `KILLED_SITE` is killed; None: it is not.
        after_step: site 0 calls it with the number of steps done.
    """

    task: Task
    rival: Rival
    folder: Path
    addresses: Sequence[str]
    steps_s: Sequence[float]
    kill_step: int | None = None
    after_step: Callable[[int], None] = lambda _: None

    def note_step(self, site: int, steps: int) -> None:
        if site == 0:
            self.after_step(steps)

    def end(self, site: int, replica: Replica) -> None:
        ended_s = time.monotonic()
        result = {"ended_s": ended_s, **self.task.score(replica.model)}
        (self.folder / f"end-{site}.json").write_text(json.dumps(result))


def sleep_until(due_s: float) -> None:
    time.sleep(max(0, due_s - time.monotonic()))


def _state_of(replica: Replica) -> dict[str, Any]:
    weights = parameters_to_vector(replica.trained).detach()
    return {"weights": weights, "optimizer": replica.optimizer.state_dict()}


def _restore(replica: Replica, state: dict[str, Any]) -> None:
    vector_to_parameters(state["weights"], replica.trained)
    replica.optimizer.load_state_dict(state["optimizer"])


def _save(path: Path, replica: Replica, hook: Any) -> None:
    tensors = {"weights": parameters_to_vector(replica.trained).detach()}
    if hook is not None:
        tensors |= {name: getattr(hook, name)[0] for name in _HOOK_STATE}
    for index, parameter in enumerate(replica.trained):
        for name, value in replica.optimizer.state[parameter].items():
            tensors[f"{index}.{name}"] = value
    save_file(tensors, path)


def _load(path: Path, replica: Replica, hook: Any, steps: int) -> None:
    tensors = load_file(path)
    vector_to_parameters(tensors.pop("weights"), replica.trained)
    if hook is not None:
        hook.iter = steps
        for name in _HOOK_STATE:
            getattr(hook, name)[0] = tensors.pop(name)
    for key, value in tensors.items():
        index, name = key.split(".")
        replica.optimizer.state[replica.trained[int(index)]][name] = value


def _kill_if_chosen(site: int) -> None:
    if site == KILLED_SITE:
        os.kill(os.getpid(), signal.SIGKILL)


def ddp_site(course: Course, site: int, has_restarted: bool) -> None:
    """Train with DDP. All sites have the luck to write a checkpoint just before the kill."""
    first = course.kill_step if has_restarted else 0
    store = f"file://{course.folder}/store-{first}"
    distributed.init_process_group("gloo", store, TIMEOUT, world_size=SITES, rank=site)
    replica = Replica(course.task, 0, site, SITES)
    hook = replica.use_ddp(course.rival)
    checkpoint = course.folder / f"checkpoint-{site}.safetensors"
    if has_restarted:
        _load(checkpoint, replica, hook, first)
    step_s = course.steps_s[site]
    for step in range(first, course.task.steps):
        began_s = time.monotonic()
        loss = replica.loss(step)
        sleep_until(began_s + (1 - OVERLAP) * step_s)
        loss.backward()
        replica.update(step)
        sleep_until(began_s + step_s)
        course.note_step(site, step + 1)
        if step + 1 == course.kill_step:
            _save(checkpoint, replica, hook)
            distributed.barrier()
            _kill_if_chosen(site)
            signal.pause()  # until the launcher ends the other ranks, as torchrun does
    distributed.barrier()
    course.end(site, replica)


def lighthouse(course: Course) -> None:
    """Serve torchft's quorums, which wait for all live sites, until this process is killed."""
    from torchft.coordination import LighthouseServer

    _server = LighthouseServer(
        bind=f"{course.addresses[0]}:{LIGHTHOUSE_PORT}",
        min_replicas=SITES - 1,
        join_timeout_ms=1000 * TIMEOUT.seconds,
        quorum_tick_ms=10,
        heartbeat_timeout_ms=1000,
    )
    signal.pause()


def _manager(course: Course, site: int, replica: Replica, store_port: int) -> Any:
    import torchft

    return torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=TIMEOUT),
        state_dict=lambda: _state_of(replica),
        load_state_dict=lambda state: _restore(replica, state),
        min_replica_size=SITES - 1,
        use_async_quorum=False,
        init_sync=False,
        timeout=TIMEOUT,
        quorum_timeout=TIMEOUT,
        replica_id=f"site-{site}",
        rank=0,
        world_size=1,
        hostname=course.addresses[site],
        store_addr=course.addresses[site],
        store_port=store_port,
        lighthouse_addr=f"http://{course.addresses[0]}:{LIGHTHOUSE_PORT}",
    )


def torchft_site(course: Course, site: int, has_restarted: bool) -> None:
    """Train for whole periods until the task is done and all sites are there; then average."""
    from torchft.local_sgd import DiLoCo

    rival = course.rival
    address = course.addresses[site]
    replica = Replica(course.task, 0, site, SITES)
    store = distributed.TCPStore(address, 0, is_master=True, wait_for_workers=False)
    manager = _manager(course, site, replica, store.port)
    fragments = replica.fragments(rival.fragments)
    diloco = DiLoCo(
        manager,
        [nn.ParameterList(fragment) for fragment in fragments],
        replica.optimizer,
        [outer_optimizer(rival, fragment) for fragment in fragments],
        sync_every=rival.size,
        use_bucketization=True,
        fragment_sync_delay=rival.period - 1,
        fragment_update_alpha=rival.alpha,
    )
    (course.folder / f"ready-{site}").touch()
    while len(list(course.folder.glob("ready-*"))) < SITES:  # or three would start alone
        time.sleep(0.05)
    steps = 0
    # A returning site fetches its state by a host's name, which namespaces share.
    with patch("socket.gethostname", return_value=address), diloco:
        while steps < course.task.steps or manager.num_participants() < SITES:
            for position in range(rival.period):
                due_s = time.monotonic() + course.steps_s[site]
                step = manager.current_step() * rival.period + position
                replica.loss(step).backward()
                sleep_until(due_s)
                replica.update(step)
            steps = manager.current_step() * rival.period
            course.note_step(site, steps)
            if steps == course.kill_step and not has_restarted:
                _kill_if_chosen(site)
        weights = parameters_to_vector(replica.trained).detach()
        manager.allreduce(weights).wait()
    vector_to_parameters(weights, replica.trained)
    course.end(site, replica)
