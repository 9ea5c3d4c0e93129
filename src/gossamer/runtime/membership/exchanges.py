"""Finds out whether gossip has stopped mixing: for one worker, or between groups of workers.

A failed exchange changes no sum, and later ones make up for it. But a run whose last exchanges all
fail ends with models that have drifted apart, and their average may be worse than each of them.

A result is *spoilt* if all exchanges of a worker have failed in the last three rounds that had any,
or all between two groups, which only the coordinator can tell. Exchanges with workers that have
left do not count. Such a worker writes its results with a `failure` in its summary, tells the
coordinator, and raises `RunFailed`. The simulator only warns, since its faults are the experiment.
"""

from collections.abc import Callable, Mapping

from gossamer.runtime.membership.protocol import PEERS_SHOWN, Mixing

FAILED_EXCHANGES, RETRIES = "failed_exchanges", "retries"  # names of metrics
UNMIXED_ROUNDS = 3  # at the end of a run, in which nothing but failed exchanges spoil its result

TakesPart = Callable[[int, int], bool]  # of a worker and a round


class Exchanges:
    """One worker's exchanges with its peers, since it got its state.

    Kinds of payload are kept apart, as small messages may get through where a model does not.
    """

    def __init__(self) -> None:
        self._held: dict[tuple[str, int], int] = {}  # by kind and peer: the newest round
        # Likewise: the newest failed rounds since then.
        self._failed: dict[tuple[str, int], list[int]] = {}
        self._causes: dict[str, str] = {}  # by kind: of the newest failure

    def note(self, kind: str, peer: int, round_index: int, cause: str | None) -> None:
        """Record an exchange that has failed for `cause`, or has succeeded if that is None."""
        if cause is None:
            self._held[kind, peer] = round_index
            self._failed.pop((kind, peer), None)
            return
        earlier = [r for r in self._failed.get((kind, peer), ()) if r != round_index]
        self._failed[kind, peer] = [*earlier, round_index][-UNMIXED_ROUNDS:]
        self._causes[kind] = cause

    @property
    def is_failing(self) -> bool:
        """Return whether an exchange has failed in the newest round that had any."""
        newest = max(self._held.values(), default=0)
        return any(rounds[-1] >= newest for rounds in self._failed.values())

    def failure(self, worker: int, num_rounds: int, takes_part: TakesPart) -> str | None:
        """Return why this worker's last model has drifted alone; None if it has not.

        Exchanges with peers that have left the run since do not count.
        """
        for kind, cause in self._causes.items():
            newest = max((r for (k, _), r in self._held.items() if k == kind), default=-1)
            rounds = {
                r
                for (k, peer), failed in self._failed.items()
                for r in failed
                if k == kind and r > newest and takes_part(peer, r)
            }
            if len(rounds) >= min(UNMIXED_ROUNDS, num_rounds):
                since = f"since round {newest}" if newest >= 0 else "at all"
                return (
                    f"worker {worker} has not mixed with any other {since}, and its model has "
                    f"drifted alone; its last exchange ({kind}) failed: {cause}"
                )
        return None

    def mixing(self, takes_part: TakesPart) -> Mixing:
        """Return the newest exchanges, for the coordinator."""
        held: dict[int, int] = {}
        for (_, peer), round_index in self._held.items():
            held[peer] = max(round_index, held.get(peer, 0))
        failed = {
            (r, peer)
            for (_, peer), rounds in self._failed.items()
            for r in rounds
            if takes_part(peer, r)
        }
        return Mixing(
            held=tuple(sorted((r, peer) for peer, r in held.items())[-PEERS_SHOWN:]),
            failed=tuple(sorted(failed)[-PEERS_SHOWN:]),
        )


def split_of(mixing: Mapping[int, Mixing]) -> tuple[list[int], int] | None:
    """Return a group of workers that has stopped mixing with the rest, and since which round.

    Going back from the end, successful exchanges join workers into groups. A group is split off if
    its exchanges with the rest have failed in `UNMIXED_ROUNDS` rounds before one joins it to them.

    Args:
        mixing: the exchanges of each worker that has finished.
    """
    held = sorted((r, w, peer) for w, own in mixing.items() for r, peer in own.held)
    failed = sorted((r, w, peer) for w, own in mixing.items() for r, peer in own.failed)
    groups = {w: frozenset([w]) for _, *ends in (*held, *failed) for w in ends}
    across: list[tuple[int, int, int]] = []
    while failed:
        since = failed[-1][0]
        while failed and failed[-1][0] == since:
            across.append(failed.pop())
        while held and held[-1][0] >= since:
            _, worker, peer = held.pop()
            if groups[worker] is not groups[peer]:
                joined = groups[worker] | groups[peer]
                groups.update(dict.fromkeys(joined, joined))
        across = [(r, w, peer) for r, w, peer in across if groups[w] is not groups[peer]]
        rounds: dict[frozenset[int], set[int]] = {}
        for round_index, worker, _ in across:
            rounds.setdefault(groups[worker], set()).add(round_index)
        split = [sorted(group) for group, own in rounds.items() if len(own) >= UNMIXED_ROUNDS]
        if split:
            return min(split), since
    return None
