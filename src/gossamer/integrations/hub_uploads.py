"""A Hugging Face Trainer's uploads to the hub, which only the run's first site makes.

They would share every site's slow link with the merges. Under DDP only rank 0 uploads too.
"""

from collections.abc import Callable
from concurrent.futures import Future
from importlib import import_module
from typing import Any

from gossamer.core.signatures import signature_of
from gossamer.integrations.hooks import wrap, wrapped
from gossamer.notices import notify
from gossamer.program.trainer_site import TrainerSite


class HubUploads:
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
