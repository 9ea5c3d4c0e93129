"""Exports the model of a run on other machines: from its sites, its coordinator or its bucket."""

import asyncio
import json
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.checkpoints.abandoned import ROLLBACKS, write_rollbacks
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.coordinator.collector import MODELS, RECONNECT_S, content_of, models_channel
from gossamer.cluster.export import check_is_new
from gossamer.cluster.model.mirror import BucketMirror, FileRequest, SiteMirror
from gossamer.cluster.model.selection import Selection, Which, newest_folder, newest_in
from gossamer.cluster.net.addresses import dial
from gossamer.cluster.net.certs import COORDINATOR
from gossamer.cluster.net.channels import cancellable
from gossamer.cluster.record.folder_settings import settings_in
from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.metrics_file import METRICS
from gossamer.core.files.run_files import DELIVERED, DELIVERED_RECIPE, STORE_FILE, worker_name
from gossamer.core.redaction import without_secrets
from gossamer.errors import CheckpointError, ConfigError, RunFailed
from gossamer.launch.sites.finished_run import at_url, latest_run
from gossamer.launch.sites.later_runs import warn_of_later_run
from gossamer.launch.sites.site_file import SiteFile, explaining_refusal, read_site_file
from gossamer.notices import notify
from gossamer.recipe.loading import load_recipe, recipe_tables
from gossamer.report.exporting import Exported, export_run, export_selected
from gossamer.runtime.membership.protocol import Rollback, RollbackRequest

_ASK_S = 10.0
_ATTEMPTS = 5  # a running run may replace its checkpoints in the bucket while they are read
_PAUSE_S = 0.5


def export_url(url: str, out: Path, recipe: Path | None = None, which: Which = None) -> Exported:
    """Write the newest model at a run's URL to `out`. Raises as `export_run` does."""
    if exported := _export_bucket(url, out, recipe, which):
        with suppress(RunFailed):  # the model is written
            warn_of_later_run(without_secrets(url), at_url(url, UrlStore.names))
        return exported
    raise ConfigError(
        f"{without_secrets(url)} has no result and no whole checkpoint in a worker-NNN; give the "
        f"run's URL, once its first checkpoint is there"
    )


def export_prepared(
    path: Path, out: Path, recipe: Path | None = None, proxy: str | None = None, which: Which = None
) -> Exported:
    """Write the model of a site file's run: the sites', or else the newest here or in the bucket.

    Raises as `export_run` does.
    """
    file = read_site_file(path, may_be_expired=True)
    (home, url), why = latest_run(path, file), "only coordinator.json can ask the sites"
    doubt = _learn_rollbacks(file, home, url, proxy)
    with _staging(out) as folder:
        selection = None
        if file.name == COORDINATOR:
            selection, why = asyncio.run(_ask_sites(path, file, folder, proxy, which))
        newest = newest_folder(home)
        # Sites that wait for the run to resume may have old checkpoints.
        if selection and (not why or newest_in(folder) >= newest_in(newest)):
            newest = folder
        if why and url:
            own = _own_recipe(file) if recipe is None else None
            # A model is delivered only if the bucket lacks a part of it, so it wins a tie.
            key = (*newest_in(newest), 0) if newest.name == DELIVERED else newest_in(newest)
            try:
                found = _export_bucket(url, out, recipe, which, own=own, home=home, newer_than=key)
                if found:
                    return _with_origin(found, without_secrets(url), why)
            except CheckpointError as error:
                if not newest_in(newest):
                    raise
                notify("download_failed", f"{error}; it may have a newer model")
        if selection and newest == folder:
            return export_selected(selection, out, recipe)
    if not newest_in(newest):
        places = " or ".join(filter(None, (str(home), without_secrets(url or ""))))
        raise ConfigError(
            f"{why}, and there is no model in {places}; export while the run trains, or give the "
            f"folder or URL that was the --out of its coordinator or a site"
        )
    exported = _with_origin(export_run(newest, out, recipe, which), str(newest), why)
    return _with_doubt(exported, doubt)


def export_started(
    path: Path, folder: Path, out: Path, recipe: Path | None = None, which: Which = None
) -> Exported:
    """Write the model in a folder that was started with the site file `path`; see `export_run`."""
    doubt = None
    with suppress(ConfigError):  # a damaged file, without which the folder is like any other
        file = read_site_file(path, may_be_expired=True)
        doubt = _learn_rollbacks(file, folder, latest_run(path, file)[1], None)
    return _with_doubt(export_run(folder, out, recipe, which), doubt)


def _learn_rollbacks(file: SiteFile, home: Path, url: str | None, proxy: str | None) -> str | None:
    """Record in a site's folder the rollbacks that it may have missed; return why it cannot."""
    if file.worker is None or not home.is_dir() or (home / STORE_FILE).is_file():
        return None
    record = home / f"fetched.{ROLLBACKS}"  # named like a store's, which only exports read
    if told := asyncio.run(_ask_rollbacks(file, proxy)):
        run_id, rollbacks = told
        if rollbacks:
            write_rollbacks(record, run_id, rollbacks)
        return None
    if url:
        with suppress(RunFailed):
            if ROLLBACKS in at_url(url, UrlStore.names):
                write_atomically(record, at_url(url, lambda remote: remote.read(ROLLBACKS)))
            return None
    return f"no coordinator answers at {file.coordinator}"


async def _ask_rollbacks(
    file: SiteFile, proxy: str | None
) -> tuple[str, Sequence[Rollback]] | None:
    """Return the id of the coordinator's run, and its rollbacks; None without an answer."""
    client = Client(
        file.coordinator, credentials=file.credentials(), gives_up_s=_ASK_S, proxy=proxy
    )
    try:
        if client.proxy is None and await dial(file.coordinator, _ASK_S) != "accepted":
            return None
        async with asyncio.timeout(_ASK_S):
            status = await client.status()
            reply = await client.roll_back(RollbackRequest(to_round=None))
    except TimeoutError, ConfigError, RunFailed:  # another run may have the address by now
        return None
    finally:
        await client.close()
    return status.run_id, reply.rollbacks


def _with_doubt(exported: Exported, doubt: str | None) -> Exported:
    if doubt is None or exported.selection.is_final:
        return exported
    return _with_note(exported, f"{doubt}, so a rollback that this site has missed is not known")


def _with_origin(exported: Exported, origin: str, why: str) -> Exported:
    note = f"this model is from {origin}"
    if not exported.selection.is_final and not exported.selection.is_named:
        note += f", as {why}; the sites may have a newer one"
    return _with_note(exported, note)


def _with_note(exported: Exported, note: str) -> Exported:
    return replace(exported, note="\n".join(filter(None, (note, exported.note))))


@contextmanager
def _staging(out: Path) -> Iterator[Path]:
    """Yield a temporary folder beside `out`: the system's may be small, or in memory."""
    check_is_new(out)
    near = next(folder for folder in out.absolute().parents if folder.is_dir())
    with tempfile.TemporaryDirectory(prefix=".export-", dir=near) as folder:
        yield Path(folder)


async def _ask_sites(
    path: Path, file: SiteFile, folder: Path, proxy: str | None, which: Which
) -> tuple[Selection | None, str]:
    """Fetch the sites' models; return them, and why a newer one may be elsewhere, if so."""
    address, credentials = file.coordinator, file.credentials()
    away = f"no coordinator answers at {address}"
    if proxy is None and await dial(address, _ASK_S) != "accepted":
        return None, away
    client = Client(address, credentials=credentials, gives_up_s=_ASK_S, proxy=proxy)
    try:
        with explaining_refusal(path, address):
            status = await asyncio.wait_for(client.status(), _ASK_S)
    except (TimeoutError, ConfigError) as error:  # another run may have the address by now
        return None, str(error) or away
    finally:
        await client.close()
    async with models_channel(address, credentials, client.proxy) as channel:
        ask = partial(_ask, channel.unary_unary(f"/{MODELS}/Fetch"))
        try:
            workers, tables = json.loads(await ask(None))
            (folder / DELIVERED_RECIPE).write_text(json.dumps(tables), "utf-8")
            selection = await SiteMirror(folder, ask, workers).fetch(which)
        except (CheckpointError, ConnectionError) as error:
            return None, str(error)
        except ConfigError:
            if which is not None and status.phase == "running":
                raise
            return None, "no connected site has a checkpoint (see cluster.checkpoint_every)"
    return selection, "" if status.phase == "running" else "the run does not train now"


async def _ask(call: Any, request: FileRequest | None) -> bytes:
    for _ in range(round(RECONNECT_S / _PAUSE_S)):
        with suppress(grpc.RpcError), cancellable():
            return content_of(await call(request.model_dump_json().encode() if request else b""))
        await asyncio.sleep(_PAUSE_S)
    raise ConnectionError("the coordinator has stopped answering")


def _export_bucket(
    url: str,
    out: Path,
    recipe: Path | None,
    which: Which,
    *,
    own: dict[str, Any] | None = None,
    home: Path | None = None,
    newer_than: Sequence[int] = (),
) -> Exported | None:
    """Export the model at a URL, unless it has none as new as `newer_than` (see `newest_in`).

    Args:
        own: the tables of this machine's recipe.
        home: the coordinator's folder, which may record a rollback that no site has seen.
    """
    for attempts_left in reversed(range(_ATTEMPTS)):
        with _staging(out) as folder:
            mirror = BucketMirror(folder, url)
            mirror.fetch_labels()
            if not (newest := newest_in(folder)) and any(folder.iterdir()):
                continue
            if not newest or newest < tuple(newer_than):
                return None
            for record in home.glob(f"*.{ROLLBACKS}") if home else ():
                shutil.copy(record, folder)
            try:
                selection = mirror.fetch_models(which)
            except ConfigError as error:
                if attempts_left:
                    continue
                raise ConfigError(str(error).replace(str(folder), without_secrets(url))) from None
            if recipe is None:
                tables = own or _recorded_recipe(mirror, min(selection.paths))
                (folder / DELIVERED_RECIPE).write_text(json.dumps(tables), "utf-8")
            return export_selected(selection, out, recipe)
    return None


def _own_recipe(file: SiteFile) -> dict[str, Any] | None:
    """Return the tables of a prepared run's recipe, if this machine has it."""
    with suppress(ConfigError):
        if file.settings is not None and file.settings.recipe is not None:
            recipe = load_recipe(Path(file.settings.recipe), list(file.settings.changes))
            return recipe_tables(recipe)
    return None


def _recorded_recipe(mirror: BucketMirror, worker: int) -> dict[str, Any] | None:
    """Return the recipe in a worker's journal. Raises `ConfigError` if it would run code here."""
    with suppress(CheckpointError):  # a program's model needs none
        mirror.get(f"{worker_name(worker)}/{METRICS}")
    stored = settings_in(mirror.folder / worker_name(worker))
    tables = {} if stored is None else stored.recipe or stored.configuration
    if ":" in (name := str(tables.get("task", {}).get("name"))):
        raise ConfigError(
            f"the run's task is {name!r}, and no code is run that a bucket names; give the run's "
            f"recipe with --recipe FILE"
        )
    return stored.recipe if stored else None
