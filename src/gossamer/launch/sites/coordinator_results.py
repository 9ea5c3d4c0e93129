"""The results of a run of site files, which `gossamer start` writes beside its coordinator."""

from functools import partial
from pathlib import Path

import torch

from gossamer.cluster.coordinator.store import peek_state
from gossamer.cluster.model.results import read_summary
from gossamer.cluster.outcome import Outcome
from gossamer.core.files.run_files import DELIVERED, STORE_FILE, WORKER_GLOB
from gossamer.deployment import job_of
from gossamer.launch.results import RunResults, check_room, export_newest, write_results
from gossamer.launch.sites.site_programs import SitePrograms
from gossamer.launch.summary import summary_of
from gossamer.notices import notify
from gossamer.recipe.loading import load_recipe
from gossamer.runtime.membership.persistence import stored_status


def write_beside_coordinator(site: SitePrograms, outcome: Outcome) -> RunResults | None:
    """Write the results of an ended run; its model only if that was delivered to this machine."""
    state = peek_state(site.folder / STORE_FILE)
    if state is None:
        return None
    is_undelivered = outcome.ending == "undelivered"
    failure = {"failure": outcome.message} if is_undelivered else {}
    summary = summary_of(site.folder, stored_status(state), failure)
    # `delivered/` may be of an earlier end, if this one's model is in a bucket or at the sites.
    delivered = map(read_summary, (site.folder / DELIVERED).glob(WORKER_GLOB))
    rounds = max((own.get("rounds_completed", 0) for own in delivered), default=-1)
    has_model = not is_undelivered and rounds >= summary["rounds"]
    try:
        return write_results(site.folder, summary, partial(_export, site) if has_model else None)
    except OSError as error:  # which does not harm the run's model
        notify("summary_incomplete", f"cannot write the summary in {site.folder}: {error}")
        return None


def _export(site: SitePrograms, out: Path) -> str | None:
    settings = site.file.settings
    recipe = site.options.recipe or (settings and settings.recipe)
    if settings and recipe:  # whose model is built here, perhaps on a small machine
        changes = [*settings.changes, *site.options.changes, "run.world=cluster"]
        check_room(job_of(load_recipe(Path(recipe), changes)), torch.device("cpu"))
    return export_newest(site.folder / DELIVERED, out)
