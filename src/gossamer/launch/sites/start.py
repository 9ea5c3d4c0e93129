"""`gossamer start`: finds a site file's run, claims its folder, and runs its `SiteSession`."""

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.net.validity import REVOKED_FILE
from gossamer.cluster.outcome import (
    Outcome,
    resuming_command,
)
from gossamer.cluster.program_fingerprint import JOB_IDS
from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.checkpoint_folders import FolderLock, complete, is_locked
from gossamer.core.files.run_files import STORE_FILE, worker_folder
from gossamer.core.process.signals import signals_call
from gossamer.errors import ConfigError, Interrupted, RunFailed
from gossamer.launch.processes.supervisor import (
    DEATH_LINES,
)
from gossamer.launch.sites.finished_run import (
    at_url,
)
from gossamer.launch.sites.later_runs import RUN_NAME, LaterRun, latest, run_name, stamp_after
from gossamer.launch.sites.places import Tenant
from gossamer.launch.sites.site_file import note_start, read_site_file
from gossamer.launch.sites.site_programs import SiteOptions, SitePrograms, prepared_of
from gossamer.launch.sites.site_session import LOOK_S, MAIN, GivenUp, SiteSession
from gossamer.notices import details_to, notify

_CONTINUES = f"{resuming_command()} continues the run"
_JOB = "new-run.txt"  # in a later run's folder and bucket: the job whose --new-run is under way


def start_site(path: Path, options: SiteOptions) -> tuple[SitePrograms, Outcome]:
    """Run a site file's processes until the run has ended, perhaps with one of `FAILED_ENDS`.

    Raises `ConfigError` if one is refused, `RunFailed` if one keeps failing, and `Interrupted`.
    """
    file = read_site_file(path)
    if file.places and options.only_syncer:
        raise ConfigError(
            f"--only-syncer needs a site-N.json; with {path}, the machine that takes a free place "
            f"also starts its syncer"
        )
    stamp, outcome = "", None
    while outcome is None:
        try:
            if file.places:
                tenant = Tenant(path, file, options, stamp)
                outcome = asyncio.run(tenant.run(_run_site))
                site = tenant.site
            else:
                site = SitePrograms(path, file, options, stamp)
                site = _run_to_coordinate(path, site) if file.worker is None else site
                outcome = asyncio.run(_run_site(site))
        except LaterRun as later:
            stamp = later.stamp
            notify("new_run", f"joining the new run {run_name(file.run, stamp)}", severity="info")
    return site, outcome


def _run_to_coordinate(path: Path, site: SitePrograms) -> SitePrograms:
    """Return the latest run, or with --new-run another, unless a scheduler repeats that command."""
    file, options, job = site.file, site.options, b""
    try:
        if site.root_bucket:
            stamp = latest(at_url(site.root_bucket, UrlStore.names))
            site = SitePrograms(path, file, options, stamp)
        if site.bucket and options.new_run:
            job = at_url(site.bucket, lambda url: url.read(_JOB) if _JOB in url.names() else b"")
    except RunFailed:
        if not (site.folder / STORE_FILE).exists():  # else the coordinator warns, and continues
            raise
    if not options.new_run or is_locked(site.own_folder):  # `_claimed` refuses the latter
        return site
    if file.settings and (recipe := options.recipe or file.settings.recipe):
        from gossamer.launch.sites.preparation import (
            check_syncers,  # only here, as it imports PyTorch
        )

        check_syncers(file, Path(recipe), [*file.settings.changes, *options.changes])
    with suppress(OSError):
        job = (site.folder / _JOB).read_bytes()
    if job != _this_job() or os.isatty(0):
        return SitePrograms(path, file, options, stamp_after(site.stamp))
    notify(
        "new_run_resumes",
        f"--new-run: continuing {site.name}, which this command began before it was killed. For "
        f"another run, end this one with `gossamer stop`, and repeat the command",
    )
    site.repeats_new_run = True
    return site


def _this_job() -> bytes:
    return " ".join(["job", *filter(None, map(os.environ.get, JOB_IDS))]).encode()


def _note_job(site: SitePrograms, job: bytes) -> None:
    """Record the job that continues a later run if it repeats --new-run; empty: none does."""
    if site.stamp and site.file.worker is None:
        try:
            write_atomically(site.folder / _JOB, job)
            if site.bucket:
                at_url(site.bucket, lambda url: url.write(_JOB, job))
        except (OSError, RunFailed) as error:
            notify("job_not_noted", f"cannot write {_JOB}; restart without --new-run: {error}")


async def _run_site(site: SitePrograms) -> Outcome:
    log = None if site.options.verbose else site.own_folder / "start.log"
    with _claimed(site), site.file.unpacked(site.certificates), details_to(log):
        return await _Start(site).run()


@contextmanager
def _claimed(site: SitePrograms) -> Iterator[None]:
    """Keep other commands and other runs from this site's folder. Raises `ConfigError`."""
    mark = site.folder / RUN_NAME
    if mark.is_file() and (other := mark.read_text("utf-8").strip()) not in ("", site.file.run):
        raise ConfigError(
            f"--out {site.folder} belongs to the run {other}, and this file to {site.file.run}; "
            f"give another --out. To continue that run with these certificates, remove {mark}"
        )
    try:
        site.own_folder.mkdir(parents=True, exist_ok=True)
        lock = FolderLock(site.own_folder)
    except ConfigError:
        raise ConfigError(
            f"{site.file.name} is running already, in {site.folder}; end that `gossamer start` "
            f"first, or give another site's file, or --node-rank on a further node"
        ) from None
    except OSError as error:
        raise ConfigError(f"--out {site.folder}: cannot write there: {error.strerror}") from None
    try:
        yield
    finally:
        lock.release()


class _Start:
    """A session as a command of its own: with its console, its signals, and its file's changes."""

    def __init__(self, site: SitePrograms) -> None:
        self._site = site
        self._session = SiteSession(site, self._on_event)
        self._is_interrupted = False
        self._is_by_user = False  # the interruption: Ctrl-C, and not a scheduler's SIGTERM

    async def run(self) -> Outcome:
        """Return the main process's outcome at the run's end; raises as `start_site` does."""
        site, session = self._site, self._session
        note_start(site.path, site.file, site.folder)
        _note_job(site, _this_job() if site.options.new_run else b"")
        text = f"starting {', '.join(session.names)}; files: {site.folder}"
        notify("site_starts", text, severity="info")
        following_file = asyncio.create_task(self._follow_file())
        try:
            # Schedulers repeat their signal, which must not cut the saving short.
            by_user = partial(self._interrupt, is_by_user=True)
            with signals_call(by_user, aborts=os.isatty(0), terminate=self._interrupt):
                return await session.run()
        except GivenUp as error:
            raise RunFailed(f"{error}; {_CONTINUES}") from None
        except Interrupted as error:
            then = _CONTINUES + " if you leave out --new-run" * site.options.new_run
            raise Interrupted(f"{error}{self._on_disk()}; {then}") from None
        finally:
            following_file.cancel()
            await asyncio.wait([following_file])
            if session.outcome or self._is_by_user:
                _note_job(site, b"")

    def _on_disk(self) -> str:
        """Return a clause with the newest round that this site has saved."""
        if self._site.file.worker is None or self._site.options.only_syncer:
            return ""
        folder = worker_folder(self._site.folder, self._site.file.worker)
        saved = complete(folder)
        return f"; {f'round {max(saved)}' if saved else 'no round'} is on disk in {folder}"

    def _interrupt(self, *, is_by_user: bool = False) -> None:
        self._is_by_user |= is_by_user
        if not self._is_interrupted:
            self._is_interrupted = True
            self._session.interrupt()
            again = " (Ctrl-C again stops at once)" if os.isatty(0) else ""
            text = f"stopping; waiting for the processes to save and end{again}"
            notify("stopping", text, severity="info")

    def _on_event(self, name: str, kind: str, fields: dict[str, Any]) -> None:
        if kind == "died":
            notify("process_died", f"{name} {DEATH_LINES[kind].format(**fields)}")
        elif kind == "says":
            prefix = "" if name == self._session.names[MAIN] else f"{name} | "
            with suppress(BrokenPipeError):  # the end of `| tee log` must not end a run
                sys.stdout.write(f"{prefix}{fields['line']}\n")
                sys.stdout.flush()

    async def _follow_file(self) -> None:
        """Give a running coordinator the settings and revocations in a new version of its file."""
        known, trouble = self._site.file.certificates.get(REVOKED_FILE), ""
        seen = prepared_of(self._site.file)
        content: bytes | None = None
        while self._site.file.worker is None:
            await asyncio.sleep(LOOK_S)
            try:
                if (
                    newest := self._site.path.read_bytes()
                ) != content:  # checking it takes far longer
                    file, content = read_site_file(self._site.path, may_be_expired=True), newest
                if (listed := file.certificates.get(REVOKED_FILE)) and listed != known:
                    write_atomically(self._site.certificates / REVOKED_FILE, listed)
                    known = listed
                if file.run == self._site.file.run and prepared_of(file) != seen:
                    seen = prepared_of(file)
                    new = {key: getattr(file, key) for key in ("settings", "changes", "restarts")}
                    self._session.wanted = self._site.file.model_copy(update=new)
                    text = (
                        f"{self._site.path} has new settings; the run saves and restarts with them"
                    )
                    notify("setting_overridden", text, severity="info")
                if self._session.wanted != self._site.file:
                    await self._session.ask_for_restart()
            except (ConfigError, OSError) as error:  # perhaps only while it is being copied
                if str(error) != trouble:
                    trouble = str(error)
                    notify(
                        "revocations_unreadable",
                        f"training continues without new settings or revoked certificates: {error}",
                    )
