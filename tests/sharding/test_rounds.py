"""Rounds of whole sites: rank 0 seldom waits for its ranks, and the bits are a single process's."""

from pathlib import Path

import pytest
import torch

import gossamer as gm
from gossamer.cluster.transport.data_path import DataPath
from gossamer.cluster.transport.site_path import SitePath
from harnesses.thread_sites import train_sites
from harnesses.tiers import scheduled
from harnesses.turns import merging_during_steps

pytestmark = pytest.mark.extended

# With the blocking calls and all commands that a round of two steps may take. Timing adds a call
# to some messages, and moves others into the next round; usually there are half as many calls.
SYSTEMS = [
    (gm.DiLoCo(inner_steps=2), 40, 70),
    (gm.FactoredGossip(inner_steps=2), 70, 90),
    (gm.GASLoC(inner_steps=2, local_steps="equal"), 12, 20),
    (gm.LocalMixVR(inner_steps=2), 80, 170),
    (gm.DecoupledDiLoCo(inner_steps=2, fragments=2, quorum=2, due_steps=0), 60, 80),
]


@pytest.mark.parametrize(("method", "calls", "commands"), SYSTEMS, ids=[s[0].name for s in SYSTEMS])
def test_a_round_takes_few_commands(
    method: gm.Method, calls: int, commands: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As many segments and blocks as in a large model, and they go from rank to rank.
    monkeypatch.setattr(DataPath, "_is_large", lambda _, header, *__: header.num_bytes > 4096)
    monkeypatch.setattr("gossamer.comm.all_reduce.segments.PAIR_VALUES_MIN", 1024)
    monkeypatch.setattr("gossamer.training.layout.SHARDED_BLOCK_VALUES", 1024)
    monkeypatch.setattr(SitePath, "bytes_before_go", lambda *_: 0)  # as on any short path
    sites = train_sites(tmp_path / "sites", method, (2, 2))
    alone = train_sites(tmp_path / "alone", method, (1, 1))
    assert torch.equal(sites.weights, alone.weights)
    assert 0 < sites.num_calls <= calls
    assert sites.num_calls + sites.num_posts <= commands


@pytest.mark.parametrize(
    "method", [SYSTEMS[2][0], SYSTEMS[4][0], *scheduled(SYSTEMS[1][0])], ids=lambda m: m.name
)
def test_encoded_differences_do_not_depend_on_the_ranks(method: gm.Method, tmp_path: Path) -> None:
    codecs = {"codec", "codec_down"} & type(method).model_fields.keys()
    method = method.model_copy(update=dict.fromkeys(codecs, "int8"))
    sites = train_sites(tmp_path / "sites", method, (2, 1))
    assert torch.equal(sites.weights, train_sites(tmp_path / "alone", method, (1, 1)).weights)


@pytest.mark.parametrize(
    "codec", [pytest.param("none", marks=pytest.mark.scheduled), "int8", "ternary"]
)
def test_a_site_works_on_fragments_during_its_steps(
    codec: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.cluster.process.base.LONG_VECTOR", 0)
    monkeypatch.setattr(DataPath, "_is_large", lambda _, header, *__: header.num_bytes > 4096)
    # Merges of a lone learner that return what it has sent leave its training as it is.
    method = gm.DecoupledDiLoCo(
        inner_steps=8, fragments=8, outer_learning_rate=1.0, outer_momentum=0.0, merge="average",
        codec=codec, codec_down=codec,
    )  # fmt: skip
    with merging_during_steps() as shifts:
        site = train_sites(tmp_path / "site", method, (2,))
    plain = train_sites(tmp_path / "plain", gm.LocalSGD(inner_steps=8), (1,))
    assert shifts
    torch.testing.assert_close(site.weights, plain.weights, atol=1e-2, rtol=0)
