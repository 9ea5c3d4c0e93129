"""A Trainer as one host of torchft's streaming DiLoCo, with a final average.

The first host also serves the quorums, and the store at which the hosts meet.
"""

import os
import socket
from contextlib import ExitStack
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import torch
import torchft
from torch import Tensor, distributed, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo
from transformers import Trainer, TrainerCallback

FRAGMENTS = 8
LIGHTHOUSE_PORT = 7700
STORE_PORT = 7701
TIMEOUT = timedelta(minutes=30)  # in which a returning host can fetch a state

HOST = int(os.environ["RACE_HOST"])
ADDRESSES = os.environ["RACE_ADDRESSES"].split(",")


class _Manager(torchft.Manager):
    """Sends 16 bits for a value, as torchft's own 8 bits need a GPU."""

    def __init__(self, **named: Any) -> None:
        self._group = torchft.ProcessGroupGloo(timeout=TIMEOUT)
        super().__init__(pg=self._group, **named)

    def allreduce(self, tensor: Tensor, **named: Any) -> Any:
        rounded = tensor.bfloat16()
        work = super().allreduce(rounded, **named)
        work.get_future().then(lambda _: tensor.copy_(rounded))
        return work

    def start_quorum(self, **named: Any) -> None:
        if self.errored():
            # Only a lost host's neighbours in the ring notice it. The rest would await the timeout.
            self._group.abort(errored=False)
        super().start_quorum(**named)


def _fragments(parameters: list[nn.Parameter]) -> list[nn.ParameterList]:
    """Return equal slices of all tensors, which share their memory; one may be half the model."""
    slices = [parameter.data.view(-1).tensor_split(FRAGMENTS) for parameter in parameters]
    return [nn.ParameterList(parts) for parts in zip(*slices, strict=True)]


class _StreamingDiLoCo(TrainerCallback):
    """Merges a fragment in each `period` of steps. Its all-reduce overlaps all but the first."""

    def __init__(self, trainer: Trainer, period: int, momentum: float) -> None:
        self._trainer = trainer
        self._period = period
        self._momentum = momentum
        self._trained = [each for each in trainer.model.parameters() if each.requires_grad]
        self._first_weights = parameters_to_vector(self._trained).detach()
        self._stack = ExitStack()
        if HOST == 0:
            self._lighthouse = LighthouseServer(
                bind=f"{ADDRESSES[0]}:{LIGHTHOUSE_PORT}",
                min_replicas=len(ADDRESSES) - 1,
                join_timeout_ms=1000 * TIMEOUT.seconds,
                quorum_tick_ms=10,
            )
        self._meeting = distributed.TCPStore(
            ADDRESSES[0], STORE_PORT, is_master=HOST == 0, timeout=TIMEOUT, wait_for_workers=False
        )
        self._store = distributed.TCPStore(
            ADDRESSES[HOST], 0, is_master=True, wait_for_workers=False
        )

    def _state(self) -> dict[str, Any]:
        return {
            "weights": parameters_to_vector(self._trained).detach(),
            "optimizer": self._trainer.optimizer.state_dict(),
            "schedule_step": self._trainer.lr_scheduler.last_epoch,
            "step": self._trainer.state.global_step,
        }

    @torch.no_grad()
    def _restore(self, state: dict[str, Any]) -> None:
        parts = state["weights"].split([parameter.numel() for parameter in self._trained])
        for parameter, part in zip(self._trained, parts, strict=True):
            parameter.copy_(part.view_as(parameter))  # in place, for the fragments
        self._trainer.optimizer.load_state_dict(state["optimizer"])
        self._trainer.lr_scheduler.last_epoch = state["schedule_step"]
        self._trainer.state.global_step = state["step"]

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        # A returning host fetches its state by a host's name, which namespaces share.
        self._stack.enter_context(patch.object(socket, "gethostname", lambda: ADDRESSES[HOST]))
        self._manager = _Manager(
            state_dict=self._state,
            load_state_dict=self._restore,
            min_replica_size=len(ADDRESSES) - 1,
            use_async_quorum=False,
            init_sync=False,
            timeout=TIMEOUT,
            quorum_timeout=TIMEOUT,
            replica_id=f"host-{HOST}",
            rank=0,
            world_size=1,
            hostname=ADDRESSES[HOST],
            store_addr=ADDRESSES[HOST],
            store_port=self._store.port,
            lighthouse_addr=f"http://{ADDRESSES[0]}:{LIGHTHOUSE_PORT}",
        )
        fragments = _fragments(self._trained)
        outer = {"lr": 1.0, "momentum": self._momentum, "nesterov": self._momentum > 0}
        diloco = DiLoCo(
            self._manager,
            fragments,
            self._trainer.optimizer.optimizer,  # without Accelerate's wrapper
            [torch.optim.SGD(fragment.parameters(), **outer) for fragment in fragments],
            sync_every=FRAGMENTS * self._period,
            use_bucketization=True,
            fragment_sync_delay=self._period - 1,
        )
        self._stack.enter_context(diloco)
        self._meeting.set(ADDRESSES[HOST], "ready")
        self._meeting.wait(ADDRESSES)  # or three would start alone

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        change = parameters_to_vector(self._trained).detach() - self._first_weights
        self._manager.allreduce(change).wait()
        if error := self._manager.errored():
            raise RuntimeError("the final average has failed") from error
        vector_to_parameters(self._first_weights + change, self._trained)
        self._stack.close()


def join_diloco(trainer: Trainer, interval: int, momentum: float) -> None:
    """Give the Trainer its share of the data and batch, and a merge in each `interval` of steps."""
    arguments = trainer.args
    hosts = len(ADDRESSES)
    examples = len(trainer.train_dataset)
    trainer.train_dataset = trainer.train_dataset[HOST::hosts][: examples // hosts]
    arguments.gradient_accumulation_steps //= hosts
    epoch_steps = len(trainer.get_train_dataloader()) / arguments.gradient_accumulation_steps
    period = interval // FRAGMENTS
    arguments.max_steps = period * max(1, round(arguments.num_train_epochs * epoch_steps / period))
    trainer.add_callback(_StreamingDiLoCo(trainer, period, momentum))
