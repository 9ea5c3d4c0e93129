"""Bandwidth limits of two workers and a syncer, whose machines are named by letters."""

import pytest

from gossamer.cluster.process.locality import is_unlimited, link_share
from gossamer.comm.context import Outgoing
from gossamer.comm.traffic import Tag
from gossamer.decoupled.letters import NOTHING
from gossamer.runtime.membership.protocol import Peer, View

SYNCER = 2


@pytest.mark.parametrize(
    ("machines", "is_played", "expected"),
    [
        ("aba", False, {(SYNCER, "weights"), (SYNCER, "fragment")}),
        ("aab", False, {(1, "weights"), (1, "fragment")}),
        ("abc", False, set()),
        ("aaa", False, {(SYNCER, "weights")}),
        ("aba", True, {(SYNCER, "weights")}),
        (["", "", ""], False, set()),
    ],
)
def test_a_limit_applies_to_real_and_imitated_links_only(
    machines: str, is_played: bool, expected: set[tuple[int, str]]
) -> None:
    peers = tuple(
        Peer(worker=i, role=role, address="", incarnation=1, phase="running", network=machines[i])
        for i, role in enumerate(["worker", "worker", "syncer"])
    )
    view = View.model_construct(peers=peers)
    assert expected == {
        (dst, kind)
        for dst in (1, SYNCER)
        for kind in ("weights", "fragment")
        if is_unlimited(view, 0, Outgoing(dst, Tag(kind, 0), NOTHING), is_played=is_played)
    }


@pytest.mark.parametrize(
    ("owners", "of_worker", "of_syncer"),
    [((3, 4, 5), 1 / 2, 1 / 2), ((3, 3, 4), 1 / 5, 4 / 5), ((4, 5), 1, 1), ((3,), 1, 1)],
)
def test_a_worker_and_its_syncer_divide_a_limit_by_the_fragments_that_they_send(
    owners: tuple[int, ...], of_worker: float, of_syncer: float
) -> None:
    peers = tuple(
        Peer(worker=i, role=role, address="", incarnation=1, phase="running", network="abcabc"[i])
        for i, role in enumerate(3 * ["worker"] + 3 * ["syncer"])
    )
    view = View.model_construct(peers=peers, owners=owners)
    assert (link_share(view, 0), link_share(view, 3)) == (of_worker, of_syncer)
