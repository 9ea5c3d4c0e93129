"""The `output_dir` of a Hugging Face Trainer, which the sites on one disk share.

Sites write in turn, and the first one to reach a step saves its checkpoint. Only that site's
callbacks hear of it, within the same turn. So the folder looks as after training alone, whichever
site is lost.

The host's budget leaves room for these checkpoints (`hugging_face_files`).

Only the run's first site uploads the folder to the hub, as uploads would share every site's slow
link with the merges. Under DDP only rank 0 uploads too.
"""

import json
import math
import shutil
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import IO, Any

import torch

from gossamer.cluster.model.output_lock import lock_output
from gossamer.cluster.process.needs import TrainerFiles
from gossamer.core.files.run_files import worker_folder
from gossamer.core.introspection import signature_of
from gossamer.integrations.hooks import wrap, wrapped
from gossamer.notices import notify
from gossamer.program.run import Run
from gossamer.program.trainer_site import TrainerSite, is_site

_STATE_FILE = "trainer_state.json"  # the last file of a checkpoint
_LOCK_FILE = "_gossamer.lock"  # `push_to_hub` leaves out names that begin so


class _HubUploads:
    """Leaves a Trainer's uploads to the first site that takes part, also after `train`."""

    def __init__(self, site: TrainerSite, trainer: Any) -> None:
        self._site = site
        self._trainer = trainer
        self._uploader: int | None = None  # of which the user was told
        wrap(trainer, "_push_from_checkpoint", self._push_checkpoint)
        wrap(trainer, "push_to_hub", self._push_model)

    def _push_checkpoint(self, push: Callable[..., None], *given: Any, **named: Any) -> None:
        if not self._is_left_to_another():
            push(*given, **named)

    def _push_model(self, push: Callable[..., Any], *given: Any, **named: Any) -> Any:
        if not self._is_left_to_another():
            return push(*given, **named)
        # It still saves the model, for which the site's other ranks wait.
        with wrapped(self._trainer, "is_world_process_zero", lambda _: False):
            push(*given, **named)
        arguments = signature_of(push).bind(*given, **named).arguments
        commit = self._newest_commit(arguments.get("revision"))
        if arguments.get("blocking", True):
            return commit
        future: Future[Any] = Future()
        future.set_result(commit)
        return future

    def _is_left_to_another(self) -> bool:
        uploader = self._site.earlier_site()
        if uploader not in (None, self._uploader):
            self._uploader = uploader
            text = f"push_to_hub: worker {uploader} uploads for all sites, so this one does not"
            notify("uploads_elsewhere", text, severity="info")
        return uploader is not None

    def _newest_commit(self, revision: str | None) -> Any:
        """Return a `CommitInfo` that names the head of the branch, for programs that print it."""
        hub = import_module("huggingface_hub")
        branch = revision or self._trainer.args.hub_revision or "main"
        url = f"{hub.constants.ENDPOINT}/{self._trainer.hub_model_id}/commit/{branch}"
        return hub.CommitInfo(url, commit_message="", commit_description="", oid=branch)


def read_state(checkpoint: Path | str) -> dict[str, Any]:
    """Return the `TrainerState` of a checkpoint; empty if a site was lost while it saved."""
    try:
        return dict(json.loads(Path(checkpoint, _STATE_FILE).read_bytes()))
    except FileNotFoundError, ValueError:
        return {}


class OutputFolder:
    """Makes a Trainer take turns with other sites whenever it saves, also after `train`."""

    def __init__(self, run: Run, trainer: Any) -> None:
        self._run = run
        self._trainer = trainer
        self._args = trainer.args
        self._has_turn = False
        self._until_callbacks_end: ExitStack | None = None
        self._has_skipped = False  # the checkpoint that was due last
        self._earlier: set[tuple[int, int]] = set()
        self._keeps_best = self._args.metric_for_best_model is not None
        self._path = Path(self._args.output_dir)
        for name in ("save_model", "save_metrics", "save_state", "create_model_card"):
            wrap(trainer, name, self._in_turn)
        wrap(trainer, "_maybe_log_save_evaluate", self._keeping_turn)
        wrap(trainer, "_save_checkpoint", self._save_checkpoint)
        wrap(trainer.callback_handler, "on_save", self._on_save)
        if is_site(run):
            _HubUploads(TrainerSite(run), trainer)
        # Each site has its own best checkpoint, which another site's rotation would delete.
        if self._keeps_best and not self._on_leader(self._claim):
            self._path = worker_folder(self._path, run.worker)
            wrap(trainer, "_get_output_dir", lambda _, trial: str(self._path))

    def _checkpoints(self) -> set[tuple[int, int]]:
        """Return the step and the time of each complete checkpoint."""
        found = set()
        with suppress(FileNotFoundError):  # another site rotates them
            for file in self._path.glob(f"checkpoint-*/{_STATE_FILE}"):
                if (step := file.parent.name.removeprefix("checkpoint-")).isdecimal():
                    found.add((int(step), file.stat().st_mtime_ns))
        return found

    def state_until(self, step: int) -> dict[str, Any]:
        """Return `read_state` of the newest checkpoint up to a step."""
        newest = max((saved for saved, _ in self._checkpoints() if saved <= step), default=0)
        return read_state(self._path / f"checkpoint-{newest}")

    def begin_again(self) -> None:
        """Let the present checkpoints be overwritten, as their training may have been lost."""
        self._earlier = self._checkpoints()

    def _save_checkpoint(self, save: Callable[..., None], *given: Any, **named: Any) -> None:
        def make_room() -> bool:
            due = self._trainer.state.global_step
            is_missing = all(step < due for step, _ in self._checkpoints() - self._earlier)
            if not (is_missing or self._run.over or self._keeps_best):
                return False
            # DeepSpeed would load the files of a larger site's further ranks with this site's.
            for partitions in self._path.glob(f"checkpoint-{due}/global_step*/"):
                shutil.rmtree(partitions)
            return True

        if is_site(self._run):
            self._run.note_trainer_save()
        with ExitStack() as own:
            (self._until_callbacks_end or own).enter_context(self._turn())
            self._has_skipped = not self._on_leader(make_room)
            if not self._has_skipped:
                self._write(partial(save, *given, **named))
                self._trainer.accelerator.wait_for_everyone()
            elif self._args.push_to_hub:
                self._push_saved()

    def _write(self, save: Callable[[], None]) -> None:
        if not is_site(self._run):
            save()
            return
        with self._run.writing_for_trainer() as attempt:
            if self._args.world_size == 1:
                attempt(partial(self._whole_or_nothing, save))
            else:  # one rank cannot repeat what all do together
                save()

    def _whole_or_nothing(self, save: Callable[[], None]) -> None:
        """Remove what a failed save has left, as making room for the next try needs some itself."""
        checkpoint = self._path / f"checkpoint-{self._trainer.state.global_step}"
        with ExitStack() as unless_saved:
            if not checkpoint.exists():
                unless_saved.callback(shutil.rmtree, checkpoint, ignore_errors=True)
            save()
            unless_saved.pop_all()

    def _keeping_turn(self, work: Callable[..., Any], *given: Any, **named: Any) -> Any:
        """Let the turn of a checkpoint that `work` saves last through the callbacks after it."""
        try:
            with ExitStack() as self._until_callbacks_end:
                return work(*given, **named)
        finally:
            self._until_callbacks_end = None
            self._has_skipped = False

    def _on_save(
        self, tell: Callable[..., Any], args: Any, state: Any, control: Any, **named: Any
    ) -> Any:
        if not self._has_skipped:
            return tell(args, state, control, **named)
        control.should_save = False
        return control

    def _push_saved(self) -> None:
        """Upload the checkpoint that another site has saved here, if this site is to upload."""
        checkpoint = self._path / f"checkpoint-{self._trainer.state.global_step}"
        if read_state(checkpoint):
            self._trainer._push_from_checkpoint(str(checkpoint))

    def _in_turn(self, save: Callable[..., Any], *given: Any, **named: Any) -> Any:
        with self._turn():
            return save(*given, **named)

    def _on_leader(self, decide: Callable[[], bool]) -> bool:
        """Return rank 0's decision, by the Trainer's process group, which outlasts the run's."""
        decision = self._args.process_index == 0 and decide()
        flag = torch.tensor(int(decision), device=self._args.device)
        return bool(import_module("accelerate.utils").broadcast(flag))

    def _claim(self) -> bool:
        """Return whether this site is the first that has asked for the folder."""
        with self._turn() as file:
            assert file is not None
            file.seek(0)
            if not (owner := file.read()):
                file.write(str(self._run.worker))
            return owner in ("", str(self._run.worker))

    @contextmanager
    def _turn(self) -> Iterator[IO[str] | None]:
        if self._has_turn or self._args.process_index:
            yield None
            return
        folder = Path(self._args.output_dir)
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / _LOCK_FILE).open("a+", encoding="utf-8") as file:
            lock_output(file)
            self._has_turn = True
            try:
                yield file
            finally:
                self._has_turn = False


def hugging_face_files(args: Any, state: Any, callbacks: Iterable[object]) -> TrainerFiles:
    """Return the checkpoints of a Hugging Face Trainer that is about to train.

    With early stopping its length is only a limit, so only the saves until the first stop count.
    """
    saves = 0
    if args.save_strategy == "steps" and state.save_steps > 0:  # it also saves its last step
        saves = math.ceil((state.max_steps - state.global_step) / state.save_steps)
    elif args.save_strategy == "epoch":
        saves = math.ceil(state.num_train_epochs - (state.epoch or 0))
    elif args.save_strategy == "best":
        saves = 1
    for callback in callbacks:
        if isinstance(patience := getattr(callback, "early_stopping_patience", None), int):
            saves = min(saves, patience + 1)
    kept = min(saves, args.save_total_limit or saves)
    most = min(saves, kept + 1)  # it removes the oldest after it has written another
    return TrainerFiles(
        Path(args.output_dir).absolute(),
        most,
        kept,
        has_moments=not args.save_only_model,
        keeps_best=args.load_best_model_at_end or args.save_strategy == "best",
        takes_turns=args.metric_for_best_model is None,  # see `OutputFolder`
    )
