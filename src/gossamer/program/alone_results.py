"""Gives a program that trains without a coordinator the same outputs as a distributed run.

`AloneResults` collects the loss curves, emits the events, and writes the summary and the model.
"""

import math
import time
import uuid
from collections.abc import Collection, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.model.results import read_summary, upload_results, write_summary
from gossamer.cluster.process.base import Events
from gossamer.cluster.process.evaluation import report_held_out
from gossamer.cluster.process.reports.logged import LoggedValues
from gossamer.core.files.checkpoint_folders import remove
from gossamer.core.files.run_files import SUMMARY, UNREVISED_MODEL, worker_name
from gossamer.errors import ConfigError
from gossamer.events import Boundary, ProcessTotals
from gossamer.notices import notify
from gossamer.program.ending.saving import save_user_model
from gossamer.program.events import ListenerThread
from gossamer.program.ranks.site import named_parameters
from gossamer.program.state.ema import Ema
from gossamer.program.state.models import tensors_to_save
from gossamer.program.zero.parameters import is_partitioned, partitioned_state
from gossamer.runtime.measure.pooled import Sums
from gossamer.runtime.measure.rising_loss import overshoot_warning
from gossamer.runtime.membership.protocol import HeldOutLoss

ALONE = "alone"  # the summary's method; also the folder, if a distributed run uses worker 0's


class AloneResults:
    """Records the losses and timings of a program that trains without a coordinator.

    Every rank has an instance. Only rank 0 calls the event callback and writes the output folder.
    """

    def __init__(self, folder: Path | str | None, events: Events) -> None:
        self.home = None if folder is None else Home.of(folder)
        self.ema = Ema()
        self.trained: Collection[str] = ()  # the names of the parameters, at the start
        self.logged = LoggedValues()
        self.summary: dict[str, Any] | None = None
        self.held_out: list[HeldOutLoss] = []
        self._events = events
        self._run_id = uuid.uuid4().hex
        self._history: list[dict[str, Any]] = []
        self._loss_sum: Tensor | float = 0.0
        self._num_losses = 0
        self._own_samples = 0
        self._samples = 0
        self._train_s = 0.0

    def begin(self, *, is_leader: bool) -> None:
        """Start the timers and choose the output folder. Raises `ConfigError` if unwritable."""
        self._is_leader = is_leader
        if is_leader and self.home is not None:
            self.home = self._output_home(self.home)
        self._began_s = time.monotonic()
        self._round_began_s = self._began_s

    def add_step(self, loss: Tensor | float | None, num_samples: Tensor | int) -> None:
        """Add a step's loss and samples. The loss stays on its device, to avoid a host sync."""
        self._own_samples += int(num_samples)
        if loss is not None:
            self._num_losses += 1
            step_loss = loss.detach().float() if isinstance(loss, Tensor) else loss
            self._loss_sum = self._loss_sum + step_loss

    def take_totals(self) -> list[float]:
        """End a round: return its loss sum and loss count, and this rank's samples so far.

        The loss sum and count are reset, and the round's duration is added to the training time.
        """
        totals = [float(self._loss_sum), self._num_losses, self._own_samples]
        self._loss_sum = 0.0
        self._num_losses = 0
        self._train_s += time.monotonic() - self._round_began_s
        return totals

    def add_round(self, step: int, sums: Sequence[float], held_out: Sums) -> None:
        """Append a round to the loss curves, and emit its events.

        Args:
            sums: the results of `take_totals`, summed over the ranks.
            held_out: the sum and count of each evaluation metric, over all ranks.
        """
        loss_sum, num_losses, samples = sums
        self._samples = round(samples)
        loss = loss_sum / num_losses if num_losses else None
        if self._is_leader and not math.isfinite(loss_sum):
            notify("loss_not_finite", f"the training loss is {loss}")
        totals = self._totals()
        logged = self.logged.take()
        point = {"step": step, "time_s": totals["time_s"], "train_loss": loss, "logged": logged}
        means = {name: total / count for name, (total, count) in held_out.items()}
        self._history.append(point | {"eval_loss": None} | {f"eval_{k}": means[k] for k in means})
        finite: dict[str, float | None] = {k: v for k, v in means.items() if math.isfinite(v)}
        if (mean := finite.pop("loss", None)) is not None:
            index = len(self._history)
            self.held_out.append(HeldOutLoss(round=index, loss=mean, replica=False, metrics=finite))
        boundary = Boundary(
            **totals,
            delay_s=0.0,
            round=len(self._history),
            loss=loss,
            utilization=1.0,
            goodput=1.0,
            digest=None,
            activity=None,
            logged=logged,
        )
        self._emit("boundary", dict(boundary))
        if held_out and self._is_leader:
            report_held_out(self._emit, len(self._history), held_out, is_own=False)
        self._round_began_s = time.monotonic()

    def finish(self, model: nn.Module, tokenizer: object) -> None:
        """Build the run's summary, save it with the model, and emit the "end" event."""
        losses = [
            record["train_loss"] for record in self._history if record["train_loss"] is not None
        ]
        self.summary = {
            "schema_version": 1,
            "worker": 0,
            "run_id": self._run_id,
            "method": ALONE,
            "rounds_completed": len(self._history),
            "train_loss": losses[-1] if losses else None,
            **{key: value for key, value in self._history[-1].items() if key.startswith("eval_")},
            "utilization": 1.0,
            "goodput": 1.0,
            **self._totals(),
            "failure": None,
            "history": self._history,
        }
        points = [
            {**record, "kind": "measure", "round": n} for n, record in enumerate(self._history, 1)
        ]
        warning = overshoot_warning(points, {}) if self._is_leader else None
        if warning:
            notify("overshoot", warning)
        self.save(model, tokenizer)
        self._emit("end", {"summary": self.summary})

    def save(self, model: nn.Module, tokenizer: object) -> None:
        """Write the model and the summary of a finished run, if it has a folder."""
        if self.home is None or self.summary is None:
            return
        with (
            partitioned_state(model, self._to_save)
            if is_partitioned(model)
            else nullcontext(self._gathered(model))
        ) as state:
            if self._is_leader:
                remove(self.home.folder / UNREVISED_MODEL)
                save_user_model(self.home.folder / "model", model, state, tokenizer, self.trained)
                write_summary(self.home.folder, self.summary)
                upload_results(self.home)

    def _output_home(self, run: Home) -> Home:
        """Return the output folder: worker 0's, or "alone" if a distributed run has used that."""
        home = run.below(worker_name(0), run_id=self._run_id)
        try:
            names = [path.name for path in home.folder.glob("*")]
            names += [] if home.url is None else UrlStore(home.url).names()
            has_more = any(
                name.split("/")[0] not in ("model", UNREVISED_MODEL, SUMMARY) for name in names
            )
            if has_more or read_summary(home.folder).get("method", ALONE) != ALONE:
                home = run.below(ALONE, run_id=self._run_id)
            home.folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"folder: cannot write {home.folder}: {error}") from None
        return home

    def _totals(self) -> ProcessTotals:
        return ProcessTotals(
            samples=self._samples,
            time_s=time.monotonic() - self._began_s,
            train_time_s=self._train_s,
            blocked_time_s=0.0,
            bytes_sent=0,
            bytes_by_kind={},
            failed_transfers=0,
            records={},
        )

    def _to_save(self, model: nn.Module) -> dict[str, Tensor]:
        return tensors_to_save(model, self.trained) | self.ema.tensors()

    def _gathered(self, model: nn.Module) -> dict[str, Tensor]:
        """Return the full tensors to save, in host memory on rank 0; all ranks must call this."""
        named_parameters(model)  # called for its side effect: FSDP modules reshard
        state = {}
        for name, tensor in self._to_save(model).items():
            whole = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
            if self._is_leader:
                state[name] = whole.detach().cpu()
        return state

    def _emit(self, kind: str, fields: dict[str, Any]) -> None:
        if self._is_leader:
            listener = ListenerThread(self._events)  # the callback's errors must not end training
            listener(kind, fields)
            listener.close()
