"""The folder of a prepared run: its certificate authority, and a file for each site."""

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from gossamer.cluster.changes import changes_between, check_changes
from gossamer.cluster.net.addresses import check_dialable, is_loopback, split_address
from gossamer.cluster.net.certs import (
    COORDINATOR,
    RELAY_NAME,
    SITES_NAME,
    Credentials,
    issue,
    revoke,
)
from gossamer.cluster.net.validity import REVOKED_FILE
from gossamer.cluster.settings import ClusterSettings
from gossamer.core.files.checkpoint_folders import FolderLock
from gossamer.core.redaction import without_secrets
from gossamer.deployment import job_of
from gossamer.errors import ConfigError
from gossamer.launch.program_method import method_to_store
from gossamer.launch.program_recipe import of_user_loops, program_settings
from gossamer.launch.sites.site_file import (
    COORDINATOR_FILE,
    SHARED_FILE,
    PreparedSettings,
    RunOverSsh,
    SiteFile,
    check_names_no_code,
    files_of,
    holders_at,
    read_site_file,
)
from gossamer.recipe.loading import (
    Recipe,
    find_recipe,
    load_recipe,
    shipped_recipes,
    with_outer_values,
)
from gossamer.recipe.runtime_support import of_the_coordinator
from gossamer.recipe.validation import prepare
from gossamer.runtime.default_syncers import default_syncers, may_spread, with_spares
from gossamer.runtime.membership.spec import NEWCOMERS_MAX

_REPLACED = {
    "cluster.coordinator": "give --coordinator",
    "cluster.certificates": "the files hold the certificates",
    "cluster.listen": "give --listen to `gossamer start`",
}

_Places = Mapping[int | None, list[int]]  # the syncers by site; under None the coordinator's


class _Content(NamedTuple):
    """The names of a file's certificates, and the fields in which it differs from the others."""

    holders: list[str]
    fields: Mapping[str, Any]


@dataclass(frozen=True)
class Preparation:
    """The result of preparing a run.

    Args:
        written: the files that are new or have changed.
        needs_stop: a run that is under way takes the changes only after a stop.
        spread_syncers: their number, if the syncers are spread over the sites.
        coordinator_syncers: the indices of the syncers that run beside the coordinator.
        moves_fragments: see `Method`.
    """

    settings: PreparedSettings
    written: list[SiteFile]
    is_new: bool
    needs_stop: bool
    deadline_s: float
    spread_syncers: int
    coordinator_syncers: list[int]
    moves_fragments: bool


def prepare_run(
    folder: Path,
    given: Mapping[str, Any],
    changes: Sequence[str],
    *,
    coordinator: str | None,
    adds_site: bool = False,
    revoked: Sequence[int | str] = (),
    bucket: str | None = None,
    has_relay: bool = False,
    spreads_syncers: bool = False,
    is_for_new_run: bool = False,
    vacant_sites: Collection[int] = (),
    num_hosts: int | None = None,
    over_ssh: RunOverSsh | None = None,
) -> Preparation:
    """Prepare a run, or change the one in `folder` and renew its certificates.

    Args:
        given: those of "recipe", "method", "workers", "max_workers" and "rounds" that are named.
        revoked: sites or file names whose earlier files are to be refused.
        bucket: its URL; None: as before; empty: none.
        has_relay: also write the file of `gossamer relay`.
        spreads_syncers: see `_with_spread_syncers`.
        is_for_new_run: allow settings with which the run so far could not continue.
        vacant_sites: sites without a machine, whose spread syncers run beside the coordinator.
        num_hosts, over_ssh: the machines of a run over SSH, and what its own folder has of it.

    Raises `ConfigError`, before anything is written.
    """
    former = _former_file(folder)
    home, name, kept = over_ssh or (folder, None, None)
    name, kept = (former.run, former.settings) if former else (name, kept)
    if kept is None and (adds_site or revoked):
        raise ConfigError(f"{folder} has no {COORDINATOR_FILE}; give a prepared run as --out")
    coordinator, bucket = _locations(former, coordinator, bucket)
    settings = _changed(kept or PreparedSettings(), given, changes)
    if spreads_syncers and is_for_new_run:
        settings = settings.model_copy(update={"default_syncers": 0})
    if spreads_syncers and not settings.default_syncers:
        settings = _with_spread_syncers(folder, settings, is_over_ssh=bool(num_hosts))
    is_one_machine = num_hosts == 1 if num_hosts else is_loopback(split_address(coordinator)[0])
    if kept is None and not is_one_machine and not settings.is_shared:
        settings = _with_default_syncers(folder, settings)
    elif settings.default_syncers and not may_spread(_as_given(settings).method):
        settings = settings.model_copy(update={"default_syncers": 0})
    settings = _with_further_site(settings) if adds_site else settings
    recipe, configuration = _resolved(settings)
    needs_stop = False
    if kept is not None and kept != settings and not is_for_new_run:
        needs_stop = _differs(home, kept, recipe, configuration)
    if settings.default_syncers:  # closed sites reach only the coordinator's machine
        vacant_sites = [0]
    places = _syncers_by_site(recipe, _most_workers(recipe, settings), vacant_sites)
    _check_supported(recipe, settings, has_site_syncers=bool(places[0]))
    layout = _layout(folder, places, settings, has_relay=has_relay, is_over_ssh=bool(over_ssh))
    holders = [name for word in revoked for name in _revoked_holders(folder, layout, word)]
    common: dict[str, Any] = {"coordinator": coordinator, "restarts": recipe.cluster.restarts}
    common |= {"changes": _changes_of_sites(settings), "bucket": bucket or None}
    lock = _locked(folder)
    try:
        _issue(folder, places, layout, holders, recipe.method.num_syncers)
        common["run"] = name or _new_name(home, folder / "certs")
        files = [_file_of(folder, content, common) for content in layout.values()]
        written = [file for file in files if file.write(folder)]
    finally:
        lock.release()
    spread = recipe.method.num_syncers if recipe.method.spreads_syncers else 0
    return Preparation(
        settings,
        written,
        is_new=former is None,
        needs_stop=needs_stop,
        deadline_s=configuration["deadline_s"],
        spread_syncers=spread,
        coordinator_syncers=places[None],
        moves_fragments=recipe.method.moves_fragments,
    )


def _locations(
    former: SiteFile | None, coordinator: str | None, bucket: str | None
) -> tuple[str, str | None]:
    """Return the coordinator's address and the bucket, as given or kept. Raises `ConfigError`."""
    coordinator = coordinator or (None if former is None else former.coordinator)
    if coordinator is None:
        raise ConfigError("--coordinator is missing; give the HOST:PORT that all sites can dial")
    check_dialable(coordinator, "--coordinator")
    if bucket:
        check_bucket(bucket)
    elif bucket is None and former is not None:
        bucket = former.bucket
    return coordinator, bucket


def _locked(folder: Path) -> FolderLock:
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        return FolderLock(folder)
    except OSError as error:
        raise ConfigError(f"--out {folder}: cannot write there: {error.strerror}") from None


def check_syncers(file: SiteFile, path: Path, changes: Sequence[str]) -> None:
    """Raise `ConfigError` if an edited recipe needs other syncers than a coordinator's file has."""
    recipe = load_recipe(path, [*changes, "run.world=cluster"])
    if file.settings and file.settings.default_syncers:
        fits = may_spread(recipe.method)
    else:
        fits = _syncers_by_site(recipe, recipe.train.workers)[None] == list(file.syncers)
    if not fits:
        raise ConfigError(
            f"{path}: {recipe.method.name} needs other syncers than were prepared; repeat "
            f"`gossamer prepare` with --new-run, and copy the files that it lists"
        )


def _former_file(folder: Path) -> SiteFile | None:
    """Return the coordinator's file of an earlier preparation. Raises `ConfigError`."""
    path = folder / COORDINATOR_FILE
    has_files = path.exists() or any(folder.glob("site-*.json")) or (folder / SHARED_FILE).exists()
    if has_files and not (folder / "certs" / "ca-key.pem").is_file():
        raise ConfigError(
            f"{folder} has files of a run, but not its certs/ca-key.pem; change that run where it "
            f"was prepared, or give another --out for a new one"
        )
    try:
        return read_site_file(path, may_be_expired=True) if path.exists() else None
    except ConfigError as error:
        error.add_note("to write it again, remove it, and give all of the run's settings")
        raise


def _changed(
    settings: PreparedSettings, given: Mapping[str, Any], changes: Sequence[str]
) -> PreparedSettings:
    """Return the settings with the user's options; a later KEY=VALUE replaces an earlier one."""
    update = dict(given)
    if "max_workers" in update or (settings.is_shared and "workers" in update):
        changes = [*changes, f"cluster.max_workers={update.pop('max_workers', update['workers'])}"]
        update |= {"is_shared": True, "newcomers": 0}
    elif settings.newcomers and "workers" in update:  # added sites become planned ones
        with suppress(ConfigError):  # the former recipe is gone
            more = max(0, update["workers"] - _resolved(settings)[0].train.workers)
            update["newcomers"] = max(0, settings.newcomers - more)
    if "recipe" in update:
        path = find_recipe(update["recipe"])
        update["recipe"] = path.stem if path in shipped_recipes().values() else str(path.absolute())
    if update.get("recipe", settings.recipe) is not None:
        if update.get("method", settings.method) is not None:
            raise ConfigError(
                "a run has a RECIPE or, for programs, a --method, and keeps that; give one of "
                "them, and another --out for a new run"
            )
        sizes = [f"train.{key}={update.pop(key)}" for key in ("workers", "rounds") if key in update]
        changes = [*changes, *sizes]
    elif update.get("workers", settings.workers) is not None:
        update["method"], changes = method_to_store(update.get("method", settings.method), changes)
    by_key = {change.partition("=")[0].strip(): change for change in (*settings.changes, *changes)}
    return settings.model_copy(update={**update, "changes": tuple(by_key.values())})


def _resolved(settings: PreparedSettings) -> tuple[Recipe, dict[str, Any]]:
    """Return the run's recipe, and its configuration with outer values. Raises `ConfigError`."""
    settings = settings.in_effect()
    if settings.recipe is not None:
        recipe = load_recipe(Path(settings.recipe), [*settings.changes, "run.world=cluster"])
        prepare(recipe)
        configuration = job_of(recipe).configuration
    elif settings.method is None or settings.workers is None:
        raise ConfigError("give a RECIPE, or --workers for your own program")
    else:
        allowed = [key for key in (*program_settings(), "cluster.restarts") if key not in _REPLACED]
        run = settings.method, settings.workers, settings.rounds, settings.changes
        recipe, configuration = of_user_loops(*run, allowed=allowed, base=Path.cwd())
    return recipe, {**configuration, "method": with_outer_values(recipe).method.identity()}


def _differs(folder: Path, kept: PreparedSettings, recipe: Recipe, new: Mapping[str, Any]) -> bool:
    """Return whether the configuration changes. Raises `ConfigError` if no run could continue."""
    old = None
    with suppress(ConfigError):  # the former recipe is gone; the coordinator compares all the same
        _, old = _resolved(kept)
    if old is None:
        return True
    try:
        check_changes(old, new, has_syncers=recipe.method.num_syncers > 0, is_finished=False)
    except ConfigError as error:
        raise ConfigError(
            f"{folder} holds another prepared run; give --new-run, or another --out. {error}"
        ) from None
    return bool(changes_between(old, new))


def _check_supported(recipe: Recipe, settings: PreparedSettings, *, has_site_syncers: bool) -> None:
    """Raise `ConfigError` for what a prepared run would ignore, or could not start."""
    for key, advice in _REPLACED.items():
        name = key.removeprefix("cluster.")
        if getattr(recipe.cluster, name) != ClusterSettings.model_fields[name].default:
            raise ConfigError(f"{key}: would be ignored in a prepared run; leave it out: {advice}")
    if has_site_syncers and settings.recipe is None and not recipe.method.is_built_in:
        raise ConfigError(
            f"--method {settings.method}: the sites' syncers take no code from the coordinator; "
            f"use a recipe, or start each with `gossamer syncer` and this --method"
        )


def _with_spread_syncers(
    folder: Path, settings: PreparedSettings, *, is_over_ssh: bool
) -> PreparedSettings:
    """Return the settings with a syncer at each site, or at the first `syncers` if that is set.

    Numbered site files get no spare syncers, which would change the names of added sites' files.
    """
    recipe, _ = _resolved(settings)
    method = recipe.method
    if not hasattr(method, "syncers_at"):
        raise ConfigError(
            f"--spread-syncers: needs decoupled_diloco, the default method; got {method.name}"
        )
    count = recipe.train.workers
    if "syncers" in method.model_fields_set:
        count = method.num_syncers
    elif may_spread(method) and (is_over_ssh or settings.is_shared):
        seats = with_spares(count)
        count = min(seats, recipe.cluster.max_workers or seats)
        if not (folder / COORDINATOR_FILE).exists():  # which may be written again
            count = _issued_syncers(folder) or count
    return _changed(settings, {}, [f"method.syncers={count}", "method.syncers_at=sites"])


def _issued_syncers(folder: Path) -> int:
    return len(list(folder.glob("certs/syncer-*-key.pem")))


def _as_given(settings: PreparedSettings) -> Recipe:
    """Return the run's recipe without default syncers. Raises `ConfigError`."""
    if settings.recipe is not None:
        return load_recipe(Path(settings.recipe), [*settings.changes, "run.world=cluster"])
    return _resolved(settings.model_copy(update={"default_syncers": 0}))[0]


def _with_default_syncers(folder: Path, settings: PreparedSettings) -> PreparedSettings:
    recipe = _as_given(settings)
    count = default_syncers(recipe.method, recipe.train.workers)
    is_written_again = any(folder.glob("site-*.json"))  # only the coordinator's file was removed
    if is_written_again and may_spread(recipe.method):
        issued = _issued_syncers(folder)
        count = issued if issued > 1 else 0
    return settings.model_copy(update={"default_syncers": count})


def _with_further_site(settings: PreparedSettings) -> PreparedSettings:
    recipe, _ = _resolved(settings)
    method, workers = recipe.method, recipe.train.workers
    if settings.is_shared:
        raise ConfigError(
            f"--add-site: all sites of this run share {SHARED_FILE}; start another machine with "
            f"it. For one more place give --workers {workers}:{_most_workers(recipe, settings) + 1}"
        )
    if method.num_syncers:
        recipe.train.check_data_weights(workers + 1)
    is_open = method.takes_newcomers and recipe.train.data_weights is None
    if is_open and (method.num_syncers or not recipe.train.batch_sizes):
        return settings.model_copy(update={"newcomers": settings.newcomers + 1})
    if method.num_syncers or recipe.train.batch_sizes:
        why = f"these syncers of {method.name}" if method.num_syncers else "train.batch_sizes"
        raise ConfigError(
            f"--add-site: a run with {why} keeps its {workers} sites. For more: 1. `gossamer "
            f"stop` it; 2. `gossamer export` its model; 3. prepare a run with {workers + 1} "
            f"workers in another --out, and let it begin with that model"
        )
    return _changed(settings, {"workers": workers + 1}, ())


def _most_workers(recipe: Recipe, settings: PreparedSettings) -> int:
    """Return the number of sites that the files are for. Raises `ConfigError`."""
    workers, limit = recipe.train.workers, recipe.cluster.max_workers
    most = workers + settings.newcomers
    if limit is not None and not most <= limit <= workers + NEWCOMERS_MAX:
        raise ConfigError(
            f"cluster.max_workers (MAX of --workers): a run of {most} sites needs {most} to "
            f"{workers + NEWCOMERS_MAX}; got {limit}"
        )
    recipe.method.check_growth(workers, limit or most)
    return (limit or most) if settings.is_shared else most


def _syncers_by_site(recipe: Recipe, most: int, vacant: Collection[int] = ()) -> _Places:
    """Return the syncers that run at each site, and under None those beside the coordinator."""
    workers, syncers = recipe.train.workers, recipe.method.num_syncers
    sites = [*range(workers), *range(workers + syncers, most + syncers)]
    beside = recipe.method.places_beside(workers) if syncers > 1 else ()
    recipe.method.check_syncer_sites(workers)
    first_site = {peer_id - workers: site for site, peer_id in reversed(beside)}
    places: dict[int | None, list[int]] = {site: [] for site in (None, *sites)}
    for index in range(syncers):
        if not recipe.method.spreads_syncers:
            places[first_site.get(index)].append(index)
        elif index in vacant:
            places[None].append(index)
        elif index < len(sites):  # the others are spare
            places[sites[index]].append(index)
    return places


def _changes_of_sites(settings: PreparedSettings) -> tuple[str, ...] | None:
    if settings.recipe is None:
        return None
    check_names_no_code(settings.changes)
    changes = settings.in_effect().changes
    return tuple(change for change in changes if not of_the_coordinator([change]))


def check_bucket(url: str) -> None:
    """Raise `ConfigError` for a URL that a site file cannot hold."""
    shown = without_secrets(url)
    if not re.fullmatch(r"[\w+.:-]+://.+", url) or "{run}" in url:
        raise ConfigError(f"--bucket {shown}: give a URL such as s3://bucket/run, without {{run}}")
    if shown != url:
        raise ConfigError(
            f"--bucket {shown}: the files hold no password, token or query; leave it out, and give "
            f"it in each machine's environment, such as AWS_SECRET_ACCESS_KEY"
        )


def _layout(
    folder: Path, places: _Places, settings: PreparedSettings, *, has_relay: bool, is_over_ssh: bool
) -> dict[str, _Content]:
    """Return the content of each file, by the word that `--revoke` takes for it."""
    sites = {site: syncers for site, syncers in places.items() if site is not None}
    own: dict[str, object] = {"worker": None, "syncers": places[None], "settings": settings}
    files = {COORDINATOR: _Content(holders_at(None, places[None]), own)}
    if settings.is_shared:
        # Also the indices that syncers have in the run, as a probe counts its sites without gaps.
        names = [n for i in range(max(sites) + 1) for n in holders_at(i, sites.get(i, ()))]
        own = {"worker": 0, "syncers": (), "places": sites}
        files["site"] = _Content([SITES_NAME, RELAY_NAME, *names], own)
    else:
        # An added site's index comes after all syncers'. Scripts name its file as with one syncer.
        is_renumbered = settings.default_syncers and not is_over_ssh
        for position, (site, syncers) in enumerate(sites.items()):
            is_added = site != position
            number = position + 1 if is_added and is_renumbered else None
            own = {"worker": site, "number": number, "syncers": syncers}
            files[str(number or site)] = _Content(holders_at(site, syncers), own)
    if has_relay or (folder / f"{RELAY_NAME}.json").exists():
        own = {"worker": None, "syncers": (), "is_relay": True}
        files[RELAY_NAME] = _Content([RELAY_NAME], own)
    return files


def _revoked_holders(folder: Path, files: Mapping[str, _Content], given: int | str) -> list[str]:
    """Return the certificates of the file that `--revoke` names. Raises `ConfigError`."""
    word = Path(str(given)).name.removesuffix(".json").removeprefix("site-")
    known = [name for name in files if name != COORDINATOR]
    if word not in known:
        names = ", ".join(name if name.isdigit() else f"{name}.json" for name in known)
        raise ConfigError(f"--revoke {given}: the run has the sites {names}")
    # An earlier shared file may have had more places.
    earlier = (folder / "certs").glob("worker-*[0-9].pem") if word == "site" else ()
    return [*files[word].holders, *sorted(path.stem for path in earlier)]


def _issue(
    folder: Path,
    places: _Places,
    files: Mapping[str, _Content],
    revoked: Sequence[str],
    num_syncers: int,
) -> None:
    """Issue, renew and revoke certificates."""
    certs = folder / "certs"
    issue(
        certs,
        1 + max(site or 0 for site in places),
        num_syncers=num_syncers,
        extend=any(certs.glob("*.pem")),
        relay=any(RELAY_NAME in content.holders for content in files.values()),
        sites="site" in files,
    )
    if revoked:
        revoke(certs, revoked)


def _new_name(folder: Path, certs: Path) -> str:
    stem = re.sub(r"\W+", "-", folder.resolve().name, flags=re.ASCII).strip("-") or "run"
    return f"{stem}-{Credentials.load(certs, COORDINATOR).owner}"


def _file_of(folder: Path, content: _Content, common: Mapping[str, Any]) -> SiteFile:
    certs, names = folder / "certs", files_of(content.holders)
    if COORDINATOR in content.holders and (certs / REVOKED_FILE).is_file():
        names.append(REVOKED_FILE)
    certificates = {name: (certs / name).read_text("utf-8") for name in names}
    return SiteFile(certificates=certificates, **content.fields, **common)
