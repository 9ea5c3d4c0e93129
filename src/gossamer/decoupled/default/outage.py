"""A learner that ends its data while a syncer is away would lose its steps when the syncer returns.

So the learner waits for its last merge as long as another learner trains without merges too. It
asks the others directly, as the coordinator is often away together with the syncer. Waiting
learners give up together, or a late merge of some would outdate the steps of the others.
"""

from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Activity, read_all, send

_ASK_S = 1.0  # at most, between two questions


class OutageWatch:
    """Tracks whether other learners still train, while this one waits for an absent syncer.

    A learner that has no data left uses it to decide how long to wait for its last merge.

    Attributes:
        shared_s: when another learner was last known to train without merges.
    """

    def __init__(self, ctx: LetterContext) -> None:
        self._ctx = ctx
        self._trains: dict[int, bool] = {}  # by learner
        self._first_versions: dict[int, int] = {}  # by learner, in this wait
        self._has_given_up = False
        self.shared_s = self._ask_at_s = 0.0

    def ask(self) -> bool:
        """Tell the other learners that this one is waiting; return whether any may still train."""
        if self._ctx.now() >= self._ask_at_s:
            self._ask_at_s = self._ctx.now() + min(_ASK_S, self._ctx.deadline / 8)
            self._send(self._others())
        return any(self._trains.get(learner, True) for learner in self._others())

    def gives_up(self, has_timed_out: bool) -> bool:
        """Return whether to stop waiting for the syncer, as this or another learner timed out.

        If this learner has timed out, the others are told to stop too.
        """
        if has_timed_out:
            self._send(self._others(), gives_up=1)
        return has_timed_out or self._has_given_up

    def read(self, version: int | None) -> None:
        """Process the other learners' `Activity` messages, and reply to those that wait.

        `version` is this learner's oldest fragment version, or None if it is waiting too. Only a
        learner that still trains replies.
        """
        for message in read_all(self._ctx, Activity):
            sender, peer_version = message.sender, message.version
            self._trains[sender] = peer_version is not None
            self._has_given_up |= bool(message.gives_up)
            if peer_version is None:
                if version is not None:
                    self._send([sender], version)
            elif peer_version == self._first_versions.setdefault(sender, peer_version):
                self.shared_s = self._ctx.now()
                text = "has no data left, and waits for a syncer while other sites train"
                self._ctx.warn_once("outage", f"worker {self._ctx.worker} {text}")
        if version is not None:
            self._first_versions, self._has_given_up = {}, False

    def _others(self) -> list[int]:
        return [learner for learner in self._ctx.connected() if learner != self._ctx.worker]

    def _send(self, learners: list[int], version: int | None = None, gives_up: int = 0) -> None:
        now_ns = round(self._ctx.now() * 1e9)
        for learner in learners:
            send(self._ctx, learner, Activity(step=now_ns, version=version, gives_up=gives_up))
