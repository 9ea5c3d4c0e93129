"""Every exception that Gossamer raises on purpose.

GossamerError
├── ConfigError (ValueError)      the user's mistake, found before a run (exit 2)
│   ├── ProgramChanged            a finished run refuses another program
│   ├── NotOwner                  a URL belongs to another run
│   │   └── CoordinatorReplaced   or to a later coordinator of this one
│   ├── ForeignPeer               a server lacks this run's keys (cluster.net.tls_diagnosis)
│   ├── NoModel                   a folder has no whole model (cluster.model.selection)
│   └── JoinRefused               a coordinator refuses a process (cluster.coordinator.client)
├── CheckpointError               a checkpoint is missing, damaged or of another run
│   └── UnknownVersion            a file that another release wrote; also a ConfigError
├── NonFiniteError                a loss, gradient or parameter became NaN or infinite
├── EncodingError                 values that a codec cannot hold, or a payload that is not its own
├── CommError                     a peer or a link failed; the method decides how to continue
│   ├── LinkFailed                a transfer was lost on the way
│   │   └── PayloadCorrupt        it arrived, but damaged
│   │       ├── PayloadNotFinite  it holds NaN or infinity
│   │       └── PayloadInvalid    it is not what its receiver expects, such as another shape
│   ├── PeerLost                  the process at the other end is gone
│   ├── TimedOut                  nothing came within the deadline
│   ├── CollectiveFailed          an all-or-nothing collective did not complete
│   │   └── WorkerFaulty          a worker's messages were invalid
│   │       ├── ResultsDiffer     workers were about to adopt different results of it
│   │       └── ResultVetoed      one worker alone has voted against the result
│   └── OutOfSync                 the others have continued without this worker, which must rejoin
│       └── Reopening             it rejoins to train left examples (membership.resuming)
├── SimulationError               the simulator found something that must not happen
│   ├── Deadlock                  every task waits and no timer is left
│   ├── DataRace                  a payload was written to while it was on its way
│   └── InvariantViolated         an internal consistency check failed
├── RunFailed                     the run cannot continue (exit 3)
│   ├── OtherRun                  the coordinator holds another run (cluster.coordinator.client)
│   ├── UpdatesRejected           a worker leaves, as its updates are outliers again and again
│   ├── DiskFull                  a site's disk has no room for the result; it resumes when it has
│   ├── NoState                   it has trained before, and no site has a checkpoint of it
│   ├── Spoilt                    it has ended, but its model is not to be trusted
│   ├── Undelivered               it has finished, but its sound model has stayed at the sites
│   └── TooLate                   it has ended without this process, which holds no result
├── LaterRun                      a site has to join a later run (launch.later_runs)
└── Interrupted                   stopped by the user; a checkpoint exists (exit 130)
    └── Restarting                stopped for a rollback or new settings, and started again
"""

import difflib
from collections.abc import Iterable


class GossamerError(Exception):
    """Base class of all errors that Gossamer raises on purpose."""


class ConfigError(GossamerError, ValueError):
    """An invalid setting; the message has the value, the allowed values and a remedy."""


class ProgramChanged(ConfigError):
    """The run has finished with another program than the one that asks to join it."""


class NotOwner(ConfigError):
    """A URL belongs to another run, or to a later coordinator."""


class CoordinatorReplaced(NotOwner):
    """Another coordinator has taken over this one's run and URL."""


class CheckpointError(GossamerError):
    """A checkpoint is missing, damaged, or belongs to another run."""


class UnknownVersion(CheckpointError, ConfigError):
    """A stored file whose format this release cannot read. It is not damaged, and must be kept."""

    @classmethod
    def of(cls, place: object, found: object, known: Iterable[int]) -> UnknownVersion:
        """Return the error for `place`, which names the version `found` and none of `known`."""
        return cls(
            f"{place} has schema {found!r}, and this version of gossamer reads "
            f"{' and '.join(map(str, known))}: another version of gossamer has written it. It is "
            f"left as it is; use that version, or name another location"
        )


class NonFiniteError(GossamerError):
    """Training diverged: a loss, gradient or parameter is NaN or infinite.

    Args:
        what: the quantity that is not finite ("training loss", "outer gradient", ...).
        worker: index of the worker whose value it is.
        step: inner steps that the worker had completed.
        learning_rate: the inner learning rate in force at that step.
    """

    def __init__(self, what: str, *, worker: int, step: int, learning_rate: float) -> None:
        self.what = what
        self.worker = worker
        self.step = step
        self.learning_rate = learning_rate
        super().__init__(
            f"{what} of worker {worker} is not finite after {step} inner steps "
            f"(learning rate {learning_rate:g}); a smaller learning rate, a longer warm-up or "
            f"gradient clipping usually helps"
        )


class EncodingError(GossamerError):
    """Values that a codec cannot encode (not finite, too large), or a payload of another codec."""


class CommError(GossamerError):
    """A failed communication, raised where the message is awaited."""


class LinkFailed(CommError):
    """A transfer was lost on the way; the peer may be alive."""


class PayloadCorrupt(LinkFailed):
    """A payload arrived damaged, or holding NaN or infinity, and was refused."""


class PayloadNotFinite(PayloadCorrupt):
    """A payload holds NaN or infinity, for which its sender is to blame."""


class PayloadInvalid(PayloadCorrupt):
    """A payload arrived as it was sent, and has failed the check of its receiver."""


class PeerLost(CommError):
    """The process at the other end is gone."""


class TimedOut(CommError):
    """A message that did not arrive within the deadline."""


class CollectiveFailed(CommError):
    """An all-or-nothing collective did not complete; nobody used its result."""


class WorkerFaulty(CollectiveFailed):
    """An average has failed because of `workers`, not because of the links between them."""

    attempts_max = 3  # that they may spoil before they have to leave

    def __init__(self, message: str, workers: tuple[int, ...]) -> None:
        self.workers = workers
        super().__init__(message)


class ResultsDiffer(WorkerFaulty):
    """Workers hold different results of an average that all should adopt alike.

    Args:
        what: the average.
        workers: those that differ from the others; all of them where no majority agrees.
    """

    def __init__(self, what: str, workers: tuple[int, ...]) -> None:
        names = ", ".join(map(str, workers))
        super().__init__(
            f"{what}: workers hold different results of it, and those that differ are: {names}. "
            f"Where this repeats itself, look for faulty memory or a faulty network card there",
            workers,
        )


class ResultVetoed(WorkerFaulty):
    """One worker alone has voted against the result of an average."""

    attempts_max = 30  # a link that loses a message now and then causes that too

    def __init__(self, what: str, worker: int) -> None:
        super().__init__(
            f"{what}: worker {worker} alone votes against the result, again and again. Check its "
            f"link, and that it runs the same code as the others",
            (worker,),
        )


class OutOfSync(CommError):
    """This worker has fallen behind the others, and must copy the state of one of them."""


class SimulationError(GossamerError):
    """An error in the simulation itself."""


class Deadlock(SimulationError):
    """Every task waits and no timer is left."""


class DataRace(SimulationError):
    """A payload was written to between `send` and its delivery."""


class InvariantViolated(SimulationError):
    """An internal consistency check failed; please report it with the seed."""


class RunFailed(GossamerError):
    """The run cannot continue."""


class UpdatesRejected(RunFailed):
    """A worker leaves the run, as the update guard has dropped too many of its updates."""


class DiskFull(RunFailed):
    """A site's disk has no room for the run's result, or for a Trainer's checkpoint."""


class NoState(RunFailed):
    """A run cannot resume, as none of its sites has a checkpoint of it."""


class Spoilt(RunFailed):
    """The run has ended, but its model is not to be trusted."""


class Undelivered(RunFailed):
    """The run has finished with a sound model, which has stayed at the sites."""


class TooLate(RunFailed):
    """The run has ended without this process, which therefore has no result."""


class Interrupted(GossamerError):
    """The user stopped the run; it can be resumed."""

    verdict_lines: tuple[str, ...] = ()  # on a simulation, up to the stop


class Restarting(Interrupted):
    """The run stops for a rollback or new settings, and `gossamer start` starts it again."""


def check(condition: bool, message: str) -> None:
    """Raise `InvariantViolated` unless `condition` holds (unlike `assert`, also under `-O`)."""
    if not condition:
        raise InvariantViolated(message)


def close_name(given: str, allowed: Iterable[str]) -> str | None:
    """Return the allowed name of which `given` may be a misspelling, if any."""
    return next(iter(difflib.get_close_matches(given, allowed, n=1, cutoff=0.6)), None)


def nearest(given: str, allowed: Iterable[str]) -> str:
    """Return a hint like `did you mean 'diloco'?`, or the allowed names where none is near."""
    names = sorted(allowed)
    close = close_name(given, names)
    return f"did you mean {close!r}?" if close else "allowed: " + ", ".join(names)


def kind_of(error: GossamerError) -> str:
    """Return the name of an error's class, or of the first of its bases that is in this module."""
    return next(kind.__name__ for kind in type(error).__mro__ if kind.__module__ == __name__)


def without_data(error: BaseException) -> str:
    """Return an error in words that other machines and a run's report may have.

    Another library's text may quote an example or a password, and so may a `ConfigError`.
    """
    if isinstance(error, GossamerError) and not isinstance(error, ConfigError):
        return str(error) or type(error).__name__
    return f"{type(error).__name__} (its text is in that site's output)"
