"""Programs whose links seem slow merge by factors, in sites of one rank or of several."""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.decoupled.default.message_size import MessageSizes
from gossamer.decoupled.vectors import partial_merge
from gossamer.program.ranks.site import ALONE, Site
from harnesses.joining import coordinator_and_syncers
from harnesses.thread_sites import thread_sites

SIDE = 500


@pytest.mark.extended
@pytest.mark.parametrize(("ranks", "dtype"), [(2, torch.float32), (1, torch.bfloat16)])
def test_sites_end_with_the_mean_of_their_steps(ranks, dtype, tmp_path: Path, monkeypatch) -> None:
    # The harness leaves `outer = "auto"` unresolved, which would merge only once in a round.
    resolved = {"outer_learning_rate": 1, "outer_momentum": 0, "merge_every": "auto"}
    method = gm.build_method("recommended", resolved)
    merges = Mock(wraps=partial_merge.merge_answers)
    monkeypatch.setattr(partial_merge, "merge_answers", merges)
    monkeypatch.setattr(MessageSizes, "_dense_s", lambda *_: 1e4)
    monkeypatch.setattr("gossamer.program.joining.site_of", lambda site: site)
    slopes = torch.randn(2, SIDE, SIDE, generator=torch.Generator().manual_seed(0))
    slopes[:, 100:130, :30] = 0

    def train(worker: int, site: Site) -> Tensor:
        weight = nn.Parameter(torch.zeros(SIDE, SIDE, dtype=dtype))
        optimizer = torch.optim.SGD([weight], 1 / 90)
        given = {"model": nn.ParameterList([weight]), "optimizer": optimizer, "worker": worker}
        with gm.join(address, method=method, site=site, **given) as run:
            while not run.over:
                weight.grad = -slopes[worker].to(dtype)
                optimizer.step()
                is_ahead = run.steps_completed > 15 * (1 + merges.call_count)
                time.sleep(0.5 if is_ahead else 0.02)
                run.step(1.0, num_samples=2 // site.size)
        return weight.detach().float()

    sites = [thread_sites(ranks) if ranks > 1 else [ALONE], [ALONE]]
    with (
        ThreadPoolExecutor(ranks + 1) as pool,
        coordinator_and_syncers(tmp_path, method, workers=2, rounds=3) as address,
    ):
        loops = [pool.submit(train, w, rank) for w, site in enumerate(sites) for rank in site]
        first, *others = (loop.result() for loop in loops)
    assert merges.call_count >= 2
    assert all(torch.equal(first, other) for other in others)
    assert not first[100:130, :30].any()
    # The last merge rounds twice, each time with 24 % of squared error, but it shortens nothing.
    assert first.dist(slopes.mean(0)) < 0.75 * slopes.mean(0).norm()
    shares = (first * slopes).mean((1, 2))
    assert shares.tolist() == pytest.approx([0.5, 0.5], abs=0.08)
