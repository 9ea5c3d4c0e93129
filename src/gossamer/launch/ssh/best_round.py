"""The best round of a run over SSH, which a stop leaves on the hosts until it is wanted."""

import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from gossamer.cluster.storage.best_copy import lacks_best, stands_alone
from gossamer.cluster.storage.best_record import best_in
from gossamer.cluster.storage.selection import newest_folder, result_in, select_models
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh.download import Download
from gossamer.launch.ssh.host import file_lists, processes
from gossamer.launch.ssh.node import Node, persistently
from gossamer.membership.protocol import BestRound
from gossamer.notices import notify
from gossamer.utils.checkpoint_folders import remove, written_atomically
from gossamer.utils.run_files import (
    BEST,
    DELIVERED_RECIPE,
    FETCHED_BEST,
    WORKER_GLOB,
    round_name,
    worker_name,
)

_COPIER = "gossamer.cluster.storage.best_copy"


def fetch_best(folder: Path, nodes: list[Node], download: Download) -> None:
    """Add one copy of the best round to the newest model that was fetched, if that lacks it."""
    newest = newest_folder(folder)
    best = _missing_best(newest)
    if best is not None and _holds(folder / FETCHED_BEST, best):
        return
    remove(folder / FETCHED_BEST)  # of an earlier end
    if best is None:
        return
    sites = {n: worker_name(w) for w in best.workers for n in nodes if n.index == w}
    try:
        with written_atomically(folder / FETCHED_BEST) as target:
            _copy_from(sites, best.round, target, download)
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


def _copy_from(sites: Mapping[Node, str], number: int, target: Path, download: Download) -> None:
    """Fetch a round from the first of the sites' folders that has it. Raises `RunFailed`."""

    def copy(site: Node) -> None:
        words = [_COPIER, f"run/{sites[site]}", BEST]
        site.call(processes.run_module, site.record.import_roots, words)
        download.fetch(site, BEST, target, site.call(file_lists.files_in, BEST))

    failures = []
    for site, worker in sites.items():
        try:
            persistently(copy, site)
        except RunFailed as error:
            failures.append(str(error))
            remove(target / worker)
        if any(map(stands_alone, target.glob(f"{WORKER_GLOB}/{round_name(number)}"))):
            return
    if len(failures) == len(sites):
        raise RunFailed("; ".join(failures) or "none that has it answers")
