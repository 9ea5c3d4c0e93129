"""Bandwidth limits of two workers and a syncer, whose machines are named by letters."""

from __future__ import annotations

import pytest

from gossamer.cluster.process.locality import is_unlimited
from gossamer.comm.context import Outgoing
from gossamer.comm.syncers.letters import NOTHING
from gossamer.comm.tags import Tag
from gossamer.membership.protocol import Peer, View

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
