"""The site files of a local launch, which exist only in memory, and their processes.

They differ from those of `gossamer prepare` where all sites share a machine or a folder. They have
no keys, as loopback needs none, and further workers may join it by hand. All syncers belong to the
coordinator's file. Each process's log is in its folder.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.net.certs import COORDINATOR, Credentials
from gossamer.cluster.program_fingerprint import of_command
from gossamer.core.files.run_files import syncer_folder, worker_folder
from gossamer.deployment import credentials_of
from gossamer.launch.local.resources import Resources
from gossamer.launch.processes.programs import Program
from gossamer.launch.sites.site_file import PreparedSettings, SiteFile
from gossamer.launch.sites.site_programs import SiteOptions, SitePrograms
from gossamer.recipe.loading import Recipe
from gossamer.runtime.membership.protocol import ProgramFingerprint

LOG = "log.txt"  # in the folder of each process; the run's own has the launcher's details
OUTCOMES = ".outcomes"  # in the run's folder, while it is launched


@dataclass(frozen=True)
class Work:
    """What a local launch trains, in the terms of `gossamer prepare` and `gossamer start`.

    Args:
        folder: the run's.
        recipe: the run's; for programs, their settings as one.
        options: those of each site.
        settings: those of programs, for the syncers.
        directory: where programs are run.
    """

    folder: Path
    recipe: Recipe
    options: SiteOptions
    settings: PreparedSettings | None = None
    directory: Path = Path()


def local_sites(work: Work, resources: Resources, address: str) -> list[LocalSite]:
    """Return the site of the coordinator that listens at `address`, and then each worker's."""
    recipe = work.recipe
    first = SiteFile(
        run="local",
        coordinator=address,
        worker=None,
        syncers=tuple(range(recipe.method.num_syncers)),
        changes=None if work.options.words else (),
        restarts=recipe.cluster.restarts,
        settings=work.settings,
        certificates={},
    )
    of_worker = {"syncers": (), "settings": None}
    others = (
        first.model_copy(update={"worker": index, **of_worker})
        for index in range(recipe.train.workers)
    )
    return [LocalSite(file, work, resources) for file in (first, *others)]


class LocalSite(SitePrograms):
    """The programs of one site of a local launch, or those beside its coordinator."""

    def __init__(self, file: SiteFile, work: Work, resources: Resources) -> None:
        options = replace(work.options, out=str(work.folder.resolve()))
        if file.worker is None:
            options = replace(options, words=(), attach=False)
        super().__init__(work.folder, file, options)
        self._work = work
        self._resources = resources
        self.directory = work.directory.absolute()
        self.coordinator = file.coordinator
        self._listen = work.recipe.cluster.listen
        self._public_host = None
        self._certificates_given = resources.certificates
        self._site_folder = self.folder / OUTCOMES

    def credentials(self) -> Credentials | None:
        """Return the coordinator's, if the run has certificates."""
        return credentials_of(self._resources.certificates, COORDINATOR)

    def mark_folder(self) -> None:
        """Do nothing: the launcher has written the run's settings there."""

    def fingerprint(self, words: Sequence[str], directory: Path) -> ProgramFingerprint:
        """Return a fingerprint without a key, as the coordinator is the user's own."""
        return of_command(words, directory)

    def _program(self, name: str, words: Sequence[str], environment: WorkerEnvironment) -> Program:
        environment = replace(environment, listen=None)  # a program's default is loopback too
        program = super()._program(name, words, environment)
        program = replace(program, is_local=True, routine_codes=("interrupted",))
        threads = self._work.recipe.run.threads or 1
        role, _, number = name.partition(" ")
        if role == "syncer":
            threads = max(threads, self._resources.syncer_threads)
            log = syncer_folder(self.folder, int(number)) / LOG
            return replace(program, log=log, threads=threads, is_tied=True)
        if role == "worker":
            log = worker_folder(self.folder, int(number)) / LOG
            program = replace(program, log=log, devices=self._resources.devices(int(number)))
            if self.options.words:
                return program
            return replace(program, threads=threads, is_tied=True)
        return replace(program, log=self.folder / LOG)

    def _worker(self, name: str) -> Program:
        return replace(super()._worker(name), fingerprint=of_command)  # Ray sends it to a node
