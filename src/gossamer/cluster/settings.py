"""Settings of a run between real processes: a recipe's `[cluster]`, and its coordinator."""

from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import Field, model_validator

from gossamer.cluster.changes import check_changes
from gossamer.cluster.net.addresses import join_address, split_address
from gossamer.core.checks import CLUSTER_WORKERS_MAX, SYNCERS_MAX
from gossamer.core.files.text_files import find_file
from gossamer.core.fingerprint import first_difference
from gossamer.core.settings import Scope
from gossamer.core.tracking import TrackerName
from gossamer.core.units import Duration
from gossamer.errors import ConfigError
from gossamer.methods.auto_outer import resolve_outer
from gossamer.outer.rule import outer_values_in
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.membership.records import ALIVE, MemberRecord, check_none_left_behind
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.runtime.membership.spec import KEEPALIVE_S, RunSpec, SharedSettings

COORDINATOR_PORT = 7700
USER_TASK = {"name": "own"}
"""The task in the configuration of a run without a recipe."""

_PREPARE_WITHOUT_ROUNDS = (
    "take --rounds back: remove coordinator.json where you prepared or launched the run, and give "
    "all its other settings again"
)


def inner_steps_in(configuration: dict[str, Any]) -> int:
    """Return the steps of a round in a run's configuration."""
    method = configuration.get("method")
    return int(method.get("inner_steps", 1)) if isinstance(method, dict) else 1


def _batch_divisor_in(method: dict[str, Any]) -> int:
    return max(1, int(method.get("batch_divisor", 1)))


def check_given_rounds(saved: dict[str, Any], new: dict[str, Any], *, remedy: str) -> None:
    """Raise `ConfigError` if --rounds would also change a stored run's batch or round length.

    Args:
        saved: the state in the coordinator's store.
        new: the configuration with the given rounds.
        remedy: how the user takes --rounds back.
    """
    agreed = saved["declarations"].get("agreed")
    if not agreed:
        return  # no program has declared its batch or length
    old = saved["identity"]["configuration"]
    global_batch = new["train"].get("global_batch", "auto")
    if global_batch != old["train"].get("global_batch", "auto"):
        return  # the user has asked for another batch
    is_divided = any(site.get("program_step") for site in agreed.get("sites", ()))
    effects = []
    if is_divided and global_batch == "auto":
        effects.append("give each site the program's whole batch without learning-rate scaling")
    if _batch_divisor_in(old["method"]) > _batch_divisor_in(new["method"]):
        effects.append(f"change a round from {inner_steps_in(old)} to {inner_steps_in(new)} steps")
    if effects:
        raise ConfigError(
            f"this run takes its length from its program, and --rounds would also "
            f"{', and '.join(effects)}. Change the program's epochs or steps instead, and "
            f"{remedy}. To finish early with --rounds, add --set train.global_batch=grow"
        )


class ClusterSettings(FoundingSettings):
    """`[cluster]`: how a run begins and workers join it; addresses of real processes."""

    coordinator: Annotated[str, Scope.PROGRAMS] = Field(
        default="127.0.0.1:0",
        description="HOST:PORT at which the coordinator listens and the workers reach it; port 0 "
        f"means any free one with `gossamer launch`, and {COORDINATOR_PORT} otherwise",
    )
    listen: str = Field(
        default="127.0.0.1:0",
        description="HOST:PORT at which a worker listens; port 0: any free one",
    )
    certificates: Annotated[str | None, Scope.PROGRAMS] = Field(
        default=None,
        description="folder with the certificates that `gossamer certs` makes; if unset: "
        "connections are not encrypted, and work only between one user's processes on one machine",
        examples=["certs"],
    )
    deliver_model: Annotated[bool, Scope.PROGRAMS] = Field(
        default=True,
        description="with `gossamer start`: when the run finishes or is stopped, the sites send "
        "its model to the coordinator, unless it is in their bucket",
    )
    restarts: int = Field(
        default=5,
        ge=0,
        description="how many times in a row `gossamer launch` or `gossamer start` restarts a "
        "process that dies",
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        split_address(self.coordinator)
        split_address(self.listen)
        default = type(self).model_fields["start_timeout"].default
        if not (self.min_workers or self.max_workers) and self.start_timeout != default:
            raise ValueError(
                f"start_timeout: {self.start_timeout:g} s would be ignored, as without min_workers "
                f"all are waited for; set min_workers too, or leave it out"
            )
        return self

    def located(self, base: Path) -> ClusterSettings:
        """Return a copy in which `certificates` is absolute, if it is below `base` or the cwd."""
        path = None if self.certificates is None else find_file(self.certificates, base)
        return self if path is None else self.model_copy(update={"certificates": str(path)})

    @property
    def fixed_coordinator(self) -> str:
        """Return the coordinator's address for processes that are started separately.

        On any free port they would not find it, least of all after its restart.
        """
        host, port = split_address(self.coordinator)
        return join_address(host, port or COORDINATOR_PORT)


class CoordinatorSettings(FoundingSettings):
    """The settings of a coordinator."""

    listen: str = Field(
        default="127.0.0.1:0", description="HOST:PORT at which it listens; port 0: any free one"
    )
    store: Path = Field(description="SQLite file in which it keeps the state of the run")
    bucket: str | None = Field(
        default=None,
        repr=False,
        description="URL of the run's checkpoints, and of the store's copy",
    )
    take_over: str | None = Field(default=None, description="the bucket's owner that it replaces")
    workers: int = Field(ge=1, le=CLUSTER_WORKERS_MAX, description="number of planned workers")
    syncers: int = Field(default=0, ge=0, le=SYNCERS_MAX, description="number of syncers")
    newcomers: bool = Field(default=False, description="workers that were not planned can join")
    rounds: int | None = Field(None, ge=1, description="number of rounds; None: not known yet")
    derives_rounds: bool = Field(
        default=False, description="`rounds` follow from the programs' length, and change with it"
    )
    deadline: Duration = Field(
        gt=0, description="time after which a worker without progress counts as lost"
    )
    configuration: dict[str, Any] = Field(
        description="JSON document that must be the same for every worker"
    )
    run_id: str | None = Field(
        default=None,
        pattern=r"^[0-9a-f]{32}$",
        description="run to continue from the checkpoints of its workers, if the store is new",
    )
    method: Any = Field(
        default=None,
        exclude=True,
        description="the run's `Method`, for advice on bottlenecks and for a lost run's defaults",
    )
    given_method: Any = Field(
        default=None,
        exclude=True,
        description="that method as its user wrote it, for processes that name none",
    )
    prepared: Any = Field(
        default=None, exclude=True, description="the run's `PreparedRun`, under `gossamer start`"
    )
    needs_donor: bool = Field(default=False, description="see `SharedSettings`")
    measure_every: int = Field(default=Measure().every, ge=0, description="see `measure.every`")
    evaluated_every: int = Field(
        default=0, ge=0, description="rounds between the checkpoints that a launcher evaluates"
    )
    begin_again: bool = Field(
        default=False,
        description="begin a new run from round 0, even if the store or the workers have another",
    )
    track: tuple[TrackerName, ...] = Field(
        default=(), description="experiment trackers that receive the run's history"
    )
    step_offsets: dict[int, int] = Field(
        default_factory=dict,
        description="by worker, its steps beyond rounds times inner steps, if the store is new",
    )
    note: str | None = Field(default=None, description="line for the user, once it listens")

    @property
    def keepalive_s(self) -> float:
        """Return the run's keepalive, which all its processes share."""
        return float(self.configuration.get("keepalive_s", KEEPALIVE_S))

    @property
    def outer(self) -> tuple[float, float] | None:
        """Return the run's outer values, which processes with `outer = "auto"` adopt."""
        method = self.configuration.get("method")
        return outer_values_in(method) if isinstance(method, dict) else None

    @property
    def has_given_rounds(self) -> bool:
        """Return whether the user has set the rounds, which then decide the run's length."""
        return self.rounds is not None and not self.derives_rounds

    @property
    def batch_divisor(self) -> int:
        """Return the factor by which the programs' divided batches have lengthened the rounds."""
        return _batch_divisor_in(self.configuration.get("method", {}))

    def with_rounds(
        self, rounds: int, outer: tuple[float, float] | None, batch_divisor: int = 1
    ) -> CoordinatorSettings:
        """Return the settings with derived rounds; `outer`: the run's values, if it has any."""
        train = {**self.configuration["train"], "rounds": rounds}
        configuration = {**self.configuration, "train": train}
        method = self.method
        if method is not None:
            method = method.with_batch_divisor(batch_divisor)
            method = resolve_outer(method, self.workers, rounds, outer, most=self.max_workers)
            configuration["method"] = method.identity()
        changed = {"configuration": configuration, "method": method, "rounds": rounds}
        return self.model_copy(update=changed | {"derives_rounds": True})

    def with_rounds_of(self, configuration: Any) -> CoordinatorSettings:
        """Return the settings with the rounds of a stored or a received configuration, if any."""
        match configuration:
            case {"train": {"rounds": int(rounds)}, "method": dict(method)} if 0 < rounds < 1 << 53:
                return self.with_rounds(rounds, outer_values_in(method), _batch_divisor_in(method))
        return self

    def plan(self) -> RunSpec:
        """Return the run's size and settings, for the membership. Raises `ConfigError`."""
        if self.min_workers is not None and self.min_workers > self.workers:
            raise ConfigError(
                f"min_workers is at most workers ({self.workers}), got {self.min_workers}"
            )
        settings = SharedSettings(
            deadline_s=self.deadline,
            keepalive_s=self.keepalive_s,
            needs_donor=self.needs_donor,
            founding=self,
        )
        beside = ()
        if self.method is not None:
            self.method.check_growth(self.workers, self.max_workers or self.workers)
            beside = self.method.places_beside(self.workers)
        rounds = self.rounds or 0
        others = self.syncers, self.newcomers, beside
        return RunSpec(
            self.workers,
            rounds,
            settings,
            *others,
            has_bucket=bool(self.bucket),
            moves_fragments=self.method is not None and self.method.moves_fragments,
        )

    def identity(self) -> dict[str, Any]:
        """Return the settings that must not change when a coordinator resumes a stored run."""
        return {
            "workers": self.workers,
            "syncers": self.syncers,
            "rounds": self.rounds,
            "configuration": self.configuration,
        }

    def change(self, saved: dict[str, Any]) -> bool:
        """Return whether a stored run resumes with other settings, from its workers' checkpoints.

        Raises `ConfigError` if it cannot resume with these settings.
        """
        if self.has_given_rounds:
            remedy = _PREPARE_WITHOUT_ROUNDS if self.prepared else "leave --rounds out"
            check_given_rounds(saved, self.configuration, remedy=remedy)
        membership = saved["membership"]
        identity = saved["identity"]
        difference = first_difference(identity, self.identity())
        if difference is None:
            return False
        is_finished = membership.get("phase") == "ended" and self.has_given_rounds
        try:
            self._check_changes(identity, is_finished=is_finished)
        except ConfigError as error:
            remedy = "add --new-run" if self.prepared else "name another file"
            raise ConfigError(
                f"{self.store} holds a run of another configuration: {error}; resume with "
                f"that one, or {remedy}"
            ) from None
        if any(_may_train(record) for record in membership["seats"]):
            raise ConfigError(
                f"{difference}, and the run in {self.store} has not been stopped; resume it as "
                f"it was, and change that after `gossamer stop`"
            )
        if self.workers < identity["workers"] and not self.syncers:  # which have the model
            records = _with_checkpoints(membership["seats"])
            away = f"remove {self.store}"
            check_none_left_behind(
                records, self.workers, self.rounds or 0, "with worker {}".format, away
            )
        return True

    def _check_changes(self, stored: dict[str, Any], *, is_finished: bool) -> None:
        old = stored["configuration"]
        has_syncers = self.syncers > 0
        check_changes(old, self.configuration, has_syncers=has_syncers, is_finished=is_finished)
        if difference := first_difference(stored["syncers"], self.syncers, "syncers"):
            raise ConfigError(difference)


def _with_checkpoints(stored: list[dict[str, Any]]) -> list[MemberRecord]:
    """Load member records with their last two rounds, as later checkpoints are not reported."""
    records = [MemberRecord.load(record, 0.0) for record in stored]
    newest = max(record.generation for record in records)
    for record in records:
        saved = record.checkpoint_rounds if record.generation == newest else ()
        done = max([record.rounds_completed, *saved])
        record.checkpoint_rounds = (done - 1, done)
        record.generation = newest
    return records


def _may_train(record: dict[str, Any]) -> bool:
    """Return whether a stored member may still be training; a syncer does nothing alone."""
    return record["phase"] in ALIVE and record["role"] == "worker"
