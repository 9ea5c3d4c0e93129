"""The newest model on a run's hosts, and the best round.

The hosts send only the small files that label their models. `selection` chooses by a copy of
those, as in any run's folder, and only the chosen models are fetched and checked.

An *early* fetch comes while the programs still run, and may yet revise the model. It leaves out the
summaries, without which the files do not count as the run's result. The fetch after the programs'
end chooses anew, and skips the files that are still current.
"""

import shutil
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from gossamer.cluster.model.best_copy import lacks_best, stands_alone
from gossamer.cluster.model.best_record import best_in
from gossamer.cluster.model.selection import (
    SavedModel,
    is_whole,
    newest_folder,
    result_in,
    select_models,
    select_newest,
)
from gossamer.core.files.checkpoint_folders import remove, written_atomically
from gossamer.core.files.run_files import (
    BEST,
    DELIVERED,
    DELIVERED_RECIPE,
    FETCHED_BEST,
    ROUND_PREFIX,
    SUMMARY,
    WORKER_GLOB,
    round_name,
    worker_name,
)
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh.connection.node import Node
from gossamer.launch.ssh.fetching.download import Copy, Download
from gossamer.launch.ssh.fetching.results import fetch_run_folder
from gossamer.launch.ssh.host import file_lists, processes, storage
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import BestRound

_ABANDONED_PREFIX = "abandoned-"
_COPIER = "gossamer.cluster.model.best_copy"


def newest_round(nodes: list[Node]) -> int | None:
    """Return the round of the newest model on these nodes, if any; checksums are not read."""
    with tempfile.TemporaryDirectory() as labels:
        for node in nodes:
            _copy_labels(Path(labels), node)
        with suppress(ConfigError):
            return select_newest(Path(labels), is_valid=lambda _: True).rounds
    return None


def fetch_model(
    folder: Path, download: Download, *, is_early: bool = False, with_best: bool = False
) -> bool:
    """Copy the run's newest whole model here, from the coordinator or the sites that answer.

    Returns whether any node has a model. Raises `RunFailed` if none of those arrives.
    """
    with tempfile.TemporaryDirectory(prefix=".labels-", dir=folder) as staging:
        labels = Path(staging)
        for node in download.nodes:
            download.attempt(partial(_copy_labels, labels), node)
        if not any(labels.rglob(WORKER_GLOB)):
            return False
        chosen = _ChosenModels(folder, labels, download, is_early=is_early)
        try:
            select_newest(labels, is_valid=chosen.fetch)
        except ConfigError as error:
            raise RunFailed(str(error).replace(staging, str(folder))) from None
    if with_best:
        _fetch_best(folder, download)
    return True


def _copy_labels(labels: Path, node: Node) -> None:
    for name, text in node.call(storage.model_labels).items():
        path = labels / name
        if not path.resolve().is_relative_to(labels.resolve()):
            raise RunFailed(f"{node.label}: names a file outside its run's folder: {name!r}")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")


class _ChosenModels:
    """Copies the models that are chosen in `labels` to the same places in `folder`."""

    def __init__(self, folder: Path, labels: Path, download: Download, *, is_early: bool) -> None:
        self._is_early = is_early
        self._download = download
        self._folder = folder
        self._labels = labels
        self._nodes = {node.index: node for node in download.nodes}
        self._has_delivered = False

    def fetch(self, model: SavedModel) -> bool:
        """Fetch a model, and return whether it has arrived whole."""
        if self._is_early and not model.is_final:
            return False
        name = model.path.relative_to(self._labels)
        is_delivered = name.is_relative_to(DELIVERED)
        node = self._nodes.get(None if is_delivered else model.worker)
        copy = self._copy_delivered if is_delivered else partial(self._copy_from_site, model)
        if node is None or not self._download.attempt(copy, node):
            return False
        checkpoint = self._folder / name.parent
        if model.is_final or is_whole(checkpoint):
            return True
        remove(checkpoint)
        return False

    def _copy_delivered(self, coordinator: Node) -> None:
        if not self._has_delivered:
            source = f"run/{DELIVERED}"
            files = coordinator.call(file_lists.files_in, source)
            names = [name for name in files if Path(name).name != SUMMARY]  # these come last
            target = self._folder / DELIVERED
            self._download.fetch(coordinator, source, target, names, self._copy_at_site)
            if not self._is_early:
                fetch_run_folder(self._folder, coordinator, with_model=True)
        self._has_delivered = True

    def _copy_at_site(self, name: str) -> Copy | None:
        """Return the site's file from which the coordinator has a delivered one."""
        for index, site in self._nodes.items():
            if index is not None and Path(name).is_relative_to(worker_name(index)):
                return Copy(site, f"run/{name}")
        return None

    def _copy_from_site(self, model: SavedModel, site: Node) -> None:
        worker = worker_name(model.worker)
        source = f"run/{worker}"
        chosen = f"{model.path.parent.name}/"
        names = [
            name
            for name in site.call(file_lists.files_in, source)
            if name.startswith(chosen) or not name.startswith((ROUND_PREFIX, _ABANDONED_PREFIX))
        ]
        target = self._folder / worker
        if self._is_early:
            names = [name for name in names if Path(name).is_relative_to(model.path.name)]
        self._download.fetch(site, source, target, names)
        fetched = {target / name for name in names}
        for path in list((target / model.path.name).rglob("*")):
            if path.is_file() and path not in fetched:  # a revised model may have other files
                path.unlink()


# -------------------- the best round, which a stop leaves on the hosts until it is wanted


def _fetch_best(folder: Path, download: Download) -> None:
    """Add one copy of the best round to the newest model that was fetched, if that lacks it."""
    newest = newest_folder(folder)
    best = _missing_best(newest)
    if best is not None and _holds(folder / FETCHED_BEST, best):
        return
    remove(folder / FETCHED_BEST)  # of an earlier end
    if best is None:
        return
    sites = {n: worker_name(w) for w in best.workers for n in download.nodes if n.index == w}
    try:
        with written_atomically(folder / FETCHED_BEST) as target:
            _copy_best(sites, best.round, target, download)
            with suppress(FileNotFoundError):
                shutil.copy(newest / DELIVERED_RECIPE, target)
    except RunFailed as error:
        notify("model_not_fetched", f"the best round stays on the hosts: {error}")


def _holds(copy: Path, best: BestRound) -> bool:
    with suppress(ConfigError):
        held = best_in(copy, None, final_round=0)
        return (held.round, held.loss) == (best.round, best.loss)
    return False


def _missing_best(newest: Path) -> BestRound | None:
    try:
        best = best_in(newest, None, final_round=0)
        selection = select_models(newest, result=result_in(newest), is_valid=lambda _: True)
    except ConfigError:  # nothing was evaluated, or nothing saved
        return None
    return best if lacks_best(selection, best) and not _holds(newest / BEST, best) else None


def _copy_best(sites: Mapping[Node, str], number: int, target: Path, download: Download) -> None:
    """Fetch a round from the first of the sites' folders that has it. Raises `RunFailed`."""

    def copy(site: Node) -> None:
        words = [_COPIER, f"run/{sites[site]}", BEST]
        site.call(processes.run_module, site.record.import_roots, words)
        download.fetch(site, BEST, target, site.call(file_lists.files_in, BEST))

    failures = []
    for site, worker in sites.items():
        try:
            if not download.attempt(copy, site):
                raise RunFailed(f"{site.host} does not answer")
        except RunFailed as error:
            failures.append(str(error))
            remove(target / worker)
        if any(map(stands_alone, target.glob(f"{WORKER_GLOB}/{round_name(number)}"))):
            return
    if len(failures) == len(sites):
        raise RunFailed("; ".join(failures) or "none that has it answers")
