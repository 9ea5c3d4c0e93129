"""The rivals' training steps, and their losses from one process.

PowerSGD is linear in the sites' gradients and errors, so PyTorch's hook on one rank with the whole
batch makes the model of four ranks. Streaming DiLoCo follows torchft's schedule, with four replicas
in turn. Each timed run compares these losses with its own.
"""

import os
from functools import cache
from unittest.mock import patch

import torch
from heats import SITES
from rivals import DILOCO, FP16, Rival
from runs import Score
from task_data import IGNORED
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from tasks import Task


def use_one_core() -> None:
    """Set PyTorch up as `same_model/` does, for the same bits."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.backends.mkldnn.enabled = False


@cache
def _hook_group() -> distributed.ProcessGroup:
    """Return PowerSGD's group, in which its all-reduces cannot mix with DDP's own.

    It is never destroyed: the process aborts if the hook's callback drops the last reference.
    """
    return distributed.new_group()


class Replica:
    """A site's model and optimizer, and its part of each of the program's batches."""

    def __init__(self, task: Task, seed: int, site: int = 0, sites: int = 1) -> None:
        self.task = task
        self.model = task.model(seed)
        self.optimizer = task.optimizer(self.model)
        self.trained: list[nn.Parameter] = self.optimizer.param_groups[0]["params"]
        self._forward = self.model
        self._site = site
        self._batches = task.batches(seed).unflatten(1, (sites, -1))

    def use_ddp(self, rival: Rival) -> PowerSGDState | None:
        """Reduce the gradients in the default process group; return the hook's state."""
        # Over gloo PowerSGD needs a single bucket. The search for unused parameters keeps DDP from
        # reordering it, so that saved errors fit after a restart.
        self._forward = DistributedDataParallel(
            self.model, init_sync=False, bucket_cap_mb=1024, find_unused_parameters=True
        )
        if rival.system == FP16:
            self._forward.register_comm_hook(None, fp16_compress_hook)
            return None
        state = PowerSGDState(
            _hook_group(),
            matrix_approximation_rank=rival.size,
            start_powerSGD_iter=2,
            min_compression_rate=1,
            orthogonalization_epsilon=1e-12,
        )
        state.start_powerSGD_iter = 0  # the constructor demands two dense steps, for a reordering
        self._forward.register_comm_hook(state, powerSGD_hook)
        return state

    def loss(self, step: int) -> Tensor:
        """Return the site's loss, weighted so that the sites' mean is the whole batch's."""
        examples = self.task.data().train
        parts = self._batches[step % len(self._batches)]
        _, targets = examples.tensors
        counts = (targets[parts] != IGNORED).flatten(1).sum(dim=1).float()
        weight = counts[self._site] / counts.mean()
        return weight * self.task.loss(self._forward, examples[parts[self._site]])

    def update(self, step: int) -> None:
        """Take the optimizer's step with the gradients at hand."""
        task = self.task
        if task.clip_norm:
            nn.utils.clip_grad_norm_(self.trained, task.clip_norm)
        share = task.rate_share(step, task.steps)
        self.optimizer.param_groups[0]["lr"] = task.learning_rate * share
        self.optimizer.step()
        self.optimizer.zero_grad()

    def fragments(self, count: int) -> list[list[nn.Parameter]]:
        """Return the trained tensors in groups of about one size."""
        groups: list[list[nn.Parameter]] = [[] for _ in range(count)]
        for parameter in sorted(self.trained, key=Tensor.numel, reverse=True):
            smallest = min(groups, key=lambda group: sum(map(Tensor.numel, group)))
            smallest.append(parameter)
        return groups


def outer_optimizer(rival: Rival, parameters: list[Tensor]) -> torch.optim.SGD:
    rate, momentum = rival.outer
    return torch.optim.SGD(parameters, rate, momentum, nesterov=momentum > 0)


@torch.no_grad()
def _mean(copies: list[list[nn.Parameter]]) -> Tensor:
    return torch.stack([parameters_to_vector(copy) for copy in copies]).mean(dim=0)


class _Fragment:
    """A fragment's global weights, and its tensors at each site."""

    def __init__(self, rival: Rival, copies: list[list[nn.Parameter]]) -> None:
        self._alpha = rival.alpha
        self._copies = copies
        self._weights = _mean(copies)
        self._outer = outer_optimizer(rival, [self._weights])

    def send(self) -> None:
        self._weights.grad = self._weights - _mean(self._copies)

    @torch.no_grad()
    def merge(self) -> None:
        self._outer.step()
        for copy in self._copies:
            mixed = self._weights.lerp(parameters_to_vector(copy), self._alpha)
            vector_to_parameters(mixed, copy)


def _train_diloco(task: Task, rival: Rival, seed: int) -> nn.Module:
    replicas = [Replica(task, seed, site, SITES) for site in range(SITES)]
    by_site = [replica.fragments(rival.fragments) for replica in replicas]
    fragments = [_Fragment(rival, list(copies)) for copies in zip(*by_site, strict=True)]
    for step in range(task.steps):
        for replica in replicas:
            replica.loss(step).backward()
            replica.update(step)
        merges, position = divmod(step, rival.period)
        fragment = fragments[merges % len(fragments)]
        if position == 0:
            fragment.send()
        if position == rival.period - 1:
            fragment.merge()
    vector_to_parameters(_mean([replica.trained for replica in replicas]), replicas[0].trained)
    return replicas[0].model


def _train_power_sgd(task: Task, rival: Rival, seed: int) -> nn.Module:
    replica = Replica(task, seed)
    with patch.dict(os.environ, GLOO_SOCKET_IFNAME="lo"):
        if not distributed.is_initialized():
            store = distributed.HashStore()
            distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
        replica.use_ddp(rival)
    return _train(replica)


def _train(replica: Replica) -> nn.Module:
    for step in range(replica.task.steps):
        replica.loss(step).backward()
        replica.update(step)
    return replica.model


def score_in_one_process(task: Task, rival: Rival, seed: int) -> Score:
    """Return the final score of a rival's four sites; `task` has the rival's learning rate."""
    if rival.system == FP16:
        return task.score(_train(Replica(task, seed)))
    train = _train_diloco if rival.system == DILOCO else _train_power_sgd
    return task.score(train(task, rival, seed))
