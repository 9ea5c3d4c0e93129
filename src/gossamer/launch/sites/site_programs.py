"""The processes that `gossamer start` runs for a site file, and their command lines."""

import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.net.addresses import (
    check_dialable,
    checked_data_port,
    is_loopback,
    join_address,
    reachable,
    split_address,
)
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.link_options import LinkOptions, known_rate
from gossamer.cluster.net.proxy import checked_proxy
from gossamer.cluster.outcome import is_launched
from gossamer.cluster.program_fingerprint import of_command
from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.run_files import STORE_FILE
from gossamer.core.fingerprint import fingerprint
from gossamer.core.redaction import COPIED_TO, below
from gossamer.core.units import parse_rate, write_rate
from gossamer.errors import ConfigError
from gossamer.launch.processes.programs import Program
from gossamer.launch.sites.later_runs import RUN_NAME, run_folder, run_name, stamp_in
from gossamer.launch.sites.site_file import SiteFile, check_names_no_code
from gossamer.runtime.membership.protocol import PreparedRun, ProgramFingerprint

# A site's owner decides what it reads, writes and dials, so only its own file says that.
_FROM_COORDINATOR = (
    "method.",
    "train.",
    "network.",
    "cluster.checkpoint_every",
    "cluster.restarts",
)
# The notices that a syncer would only repeat after the worker beside it.
_TOLD_BY_WORKER = (
    "coordinator_away",
    "coordinator_connected",
    "no_relay",
    "slower_path",
    "auto_outer",
)


@dataclass(frozen=True)
class SiteOptions(LinkOptions):
    """The options of `gossamer start`; `words` is the command line of the user's program."""

    recipe: Path | None = None
    words: tuple[str, ...] = ()
    changes: tuple[str, ...] = ()
    out: str | None = None
    coordinator: str | None = None
    syncer_port: int | None = None
    metrics: str | None = None
    node_rank: int = 0
    restarts: int | None = None
    attach: bool = False
    take_over: str | None = None
    only_syncer: bool = False
    verbose: bool = False
    new_run: bool = False
    resume: bool = False
    own_code: bool = False

    @property
    def work(self) -> Sequence[str]:
        """The program's command, or the recipe with its changes."""
        return (str(self.recipe), *self.changes) if self.recipe else self.words


class SitePrograms:
    """The programs of a site or of the coordinator. Raises `ConfigError` for unfitting options.

    Attributes:
        coordinator: the address at which this machine dials it.
        stamp: the run's (see `later_runs`): the given one, or a later one that this disk has.
        root_bucket: the URL of the first run, below which the later ones are.
        directory: where its programs are run.
        folder: the run's, which several sites may share.
        own_folder: the subfolder for this node's logs and certificates.
        has_spread_syncer: a syncer runs beside this worker, and no other could take over from it.
    """

    has_spread_syncer = False
    repeats_new_run = False  # see `PreparedRun`

    def __init__(self, path: Path, file: SiteFile, options: SiteOptions, stamp: str = "") -> None:
        _check_work(path, file, options)
        _check_network(path, file, options)
        self.path = path
        self.directory = Path.cwd()
        self.file = file
        self.options = options
        self.coordinator = options.coordinator or file.coordinator
        check_dialable(self.coordinator, "--coordinator")
        host, port = split_address(self.coordinator)
        anywhere = "::" if ":" in host else "0.0.0.0"
        own_host = host if is_loopback(host) else "127.0.0.1" if options.proxy else anywhere
        self._listen = options.listen or join_address(own_host, port if file.worker is None else 0)
        self._public_host = options.advertise and split_address(options.advertise)[0]
        checked_data_port(options.data_port, self._listen, options.advertise)
        if file.worker is None:  # behind NAT a machine may not reach its own public address
            self.coordinator, self._public_host = reachable(self._listen), host
            check_dialable(self.coordinator, "--listen")
        out = _local_folder(options.out or str(file.default_folder))
        self.stamp = max(stamp, stamp_in(out, file.run))
        # Over SSH the run has the name of the launcher's folder, which lacks the keys' digits.
        self.name = file.run.rpartition("-")[0] if is_launched() else run_name(file.run, self.stamp)
        self.folder = run_folder(out, file.run, self.stamp)
        self._out = options.out if "://" in (options.out or "") else str(self.folder.absolute())
        self.root_bucket = self._out if "://" in str(self._out) else file.bucket
        if file.bucket not in (None, self.root_bucket):
            raise ConfigError(f"--out: {path} names the run's bucket; give a folder, or no --out")
        self.bucket = self.root_bucket and below(self.root_bucket, self.stamp)
        if self.bucket and self.bucket != self._out:
            self._out = f"{self.folder.absolute()}{COPIED_TO}{self.bucket}"
        self.own_folder = self.folder.absolute() / file.name
        self._site_folder = self.own_folder
        if options.node_rank:
            self.own_folder /= f"node-{options.node_rank}"
        self.certificates = self.own_folder / "certs"
        self._certificates_given: Path | None = self.certificates  # to its processes

    def by_name(self) -> dict[str, Program]:
        """Return the worker or the coordinator, and after it the syncers."""
        worker = self.file.worker
        name = "coordinator" if worker is None else f"worker {worker}"
        programs = {name: self._coordinator(name) if worker is None else self._worker(name)}
        for position, index in enumerate(() if self.options.node_rank else self.file.syncers):
            programs[f"syncer {index}"] = self._syncer(index, position)
        if self.options.only_syncer:
            del programs[name]
        return programs

    def credentials(self) -> Credentials | None:
        """Return those with which this site's supervisor asks the coordinator."""
        return self.file.credentials()

    def mark_folder(self) -> None:
        """Mark the folder as this run's, once the coordinator has accepted the site."""
        with suppress(OSError):  # a full disk, on which the mark of an earlier start stays
            write_atomically(self.folder / RUN_NAME, f"{self.file.run}\n")

    def fingerprint(self, words: Sequence[str], directory: Path) -> ProgramFingerprint:
        """Return the fingerprint of a site's command, with what its user allows."""
        program = of_command(words, directory, self.file.credentials().key)
        if is_launched():  # the launcher has sent all hosts the same files
            return program
        given = self.options
        return program.model_copy(
            update={"may_continue": given.resume, "may_differ": given.own_code}
        )

    @property
    def _rate(self) -> float | str | None:
        """The limit of each process: half for a fixed share; else see `locality.link_share`."""
        given = self.options.rate
        if given is None or not self.has_spread_syncer:
            return given
        return write_rate(parse_rate(given) / 2)

    def _coordinator(self, name: str) -> Program:
        store = self.folder.absolute() / STORE_FILE
        own = {"listen": self._listen, "store": store, "metrics": self.options.metrics}
        own |= {"bucket": self.bucket, "take-over": self.options.take_over}
        run = {"name": self.name, "stamp": self.stamp, "repeats_new_run": self.repeats_new_run}
        prepared = prepared_of(self.file).model_copy(update=run)
        return self._command(name, {**own, "prepared": prepared.model_dump_json()})

    def _worker(self, name: str) -> Program:
        given = self.options
        link: dict[str, Any] = given.link_options() | {"listen": self._listen, "rate": self._rate}
        if not given.words:
            flags = {option.replace("_", "-"): value for option, value in link.items()}
            return self._command(name, {**flags, "index": self.file.worker, **self._joining()})
        environment = WorkerEnvironment(
            coordinator=self.coordinator,
            worker=self.file.worker,
            folder=self._out,
            certificates=self._certificates_given,
            run_stamp=self.stamp or None,
            **link,
        )
        program = self._program(name, given.words, environment)
        return replace(program, attaches=given.attach, fingerprint=self.fingerprint)

    def _syncer(self, index: int, position: int) -> Program:
        first = self.options.syncer_port
        port = 0 if first is None else first + 2 * position
        own = {
            "index": index,
            "listen": join_address(split_address(self._listen)[0], port),
            "advertise": self._public_host and join_address(self._public_host, port),
            "data-port": port + 1 if port else None,
        }
        program = self._command(f"syncer {index}", {**own, **self._joining()})
        has_worker = self.file.worker is not None and not self.options.only_syncer
        return replace(program, routine_codes=_TOLD_BY_WORKER) if has_worker else program

    def _joining(self) -> dict[str, object]:
        given = self.options
        return {
            "join": self.coordinator,
            "out": self._out,
            "proxy": given.proxy,
            "rate": self._rate,
        }

    def _command(self, name: str, options: Mapping[str, object]) -> Program:
        """Return `gossamer coordinator`, `worker` or `syncer` with the run's settings."""
        role = name.partition(" ")[0]
        settings = self.file.settings and self.file.settings.in_effect()
        words = [sys.executable, "-m", "gossamer", role]
        changes = self.file.changes or ()
        if self.file.worker is None and settings is not None:
            words += filter(None, [str(self.options.recipe or settings.recipe or "")])
            options = {**settings.model_dump(include={"method", "workers", "rounds"}), **options}
            if role == "coordinator" or settings.recipe is None:
                changes = tuple(c for c in settings.changes if "cluster.restarts" not in c)
        elif self.options.recipe is not None:
            words.append(str(self.options.recipe))
        options = {**options, "certs": self._certificates_given}
        given = ((f"--{key}", str(value)) for key, value in options.items() if value is not None)
        words += [word for option in given for word in option]
        words += [f"--set={change}" for change in (*changes, *self.options.changes)]
        return self._program(name, words, WorkerEnvironment())

    def _program(self, name: str, words: Sequence[str], environment: WorkerEnvironment) -> Program:
        log = self.own_folder / f"{name.replace(' ', '-')}.log"
        outcome = self._site_folder / f"{log.stem}.outcome"  # rank 0 writes it for all nodes
        return Program(tuple(words), self.directory, environment, log, outcome, name)


def prepared_of(file: SiteFile) -> PreparedRun:
    """Return the settings in a coordinator's file, as its sites get them."""
    given = {"recipe", "method", "workers", "rounds", "changes"}
    return PreparedRun(
        fingerprint=fingerprint(file.model_dump(mode="json", include={"settings": given})),
        changes=file.changes or (),
        restarts=file.restarts,
    )


def following(file: SiteFile, prepared: PreparedRun) -> SiteFile:
    """Return a site's file with the coordinator's present settings. Raises `ConfigError`."""
    taken = tuple(c for c in prepared.changes if c.strip().startswith(_FROM_COORDINATOR))
    check_names_no_code(taken)
    by_key = {
        change.partition("=")[0].strip(): change for change in (*(file.changes or ()), *taken)
    }
    changes = None if file.changes is None else tuple(by_key.values())
    return file.model_copy(update={"changes": changes, "restarts": prepared.restarts})


def _local_folder(out: str) -> Path:
    if "{run}" in out:
        raise ConfigError("--out: {run} is not replaced here; the default has the run's name in it")
    return Home.of(out).folder


def _check_work(path: Path, file: SiteFile, options: SiteOptions) -> None:
    """Raise `ConfigError` unless the recipe or the program is what the file needs."""
    if file.is_relay:
        raise ConfigError(f"{path} is a relay's file; give it to `gossamer relay`")
    if options.new_run and file.worker is not None:
        raise ConfigError(
            f"--new-run is for coordinator.json; with {path} a site follows by itself"
        )
    flags = {"--attach": options.attach, "--resume": options.resume, "--own-code": options.own_code}
    if any(flags.values()) and not options.words:
        given = ", ".join(filter(flags.get, flags))
        raise ConfigError(f"{given} is for a site's program, whose command follows `--`")
    if options.node_rank and not options.words:
        raise ConfigError("--node-rank: only a program after `--` has several nodes; leave it out")
    if file.worker is None and options.words:
        raise ConfigError(
            f"{path} is the coordinator's file, which takes no program; give a site-N.json"
        )
    if options.only_syncer and (file.worker is None or not file.syncers or options.words):
        raise ConfigError(
            f"--only-syncer takes the file of a site that has a syncer, and no program; got {path}"
        )
    if file.changes is None:
        needs_program = file.worker is not None and not options.only_syncer
        if options.recipe is not None or (needs_program and not options.words):
            raise ConfigError(
                f"{path} is of a run of programs, and takes no recipe; a site's line ends with "
                f"`--` and its command, such as `-- python train.py`"
            )
        if options.changes:
            raise ConfigError("--set: the settings of programs are changed by `gossamer prepare`")
    elif options.words or (file.worker is not None and options.recipe is None):
        raise ConfigError(
            f"{path} is of a recipe's run, and takes no program; name this site's copy of the "
            f"recipe after the file"
        )
    elif options.recipe is None and file.settings is not None:
        recipe = Path(file.settings.recipe or "")
        if recipe.is_absolute() and not recipe.is_file():
            raise ConfigError(f"the run's recipe {recipe} is not here; name a copy after {path}")


def _check_network(path: Path, file: SiteFile, options: SiteOptions) -> None:
    """Raise `ConfigError` for a network option that is invalid, or would be ignored."""
    unused = (
        ["advertise", "data_port", "proxy"] if file.worker is None else ["metrics", "take_over"]
    )
    if not file.syncers:
        unused += ["syncer_port", "rate"] if file.worker is None else ["syncer_port"]
    unused += ["data_port"] * options.only_syncer
    for name in unused:
        if getattr(options, name) is not None:
            option = "--" + name.replace("_", "-")
            raise ConfigError(f"{option}: no process that {path} starts takes it; leave it out")
    if options.listen is not None:
        split_address(options.listen)
    checked_proxy(options.proxy)
    known_rate(options.rate)
