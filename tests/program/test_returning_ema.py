"""A large EMA at a site that returns: it comes from the site's own disk, and crosses no link."""

import copy
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.core.files.checkpoint_folders import complete
from gossamer.methods import RECOMMENDED
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.ema import Ema
from gossamer.runtime.transfer import syncer_link
from gossamer.runtime.transfer.syncer_link import remainder_of
from harnesses.joining import with_syncers

pytestmark = pytest.mark.extended

METHOD = gm.build_method(RECOMMENDED, {"inner_steps": 8})
MARK = 7.0


class Crash(Exception):
    pass


@pytest.mark.parametrize("has_disk", [True, False])
def test_a_site_continues_its_own_ema_or_begins_at_the_runs_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_disk: bool
) -> None:
    sizes = []
    is_done = threading.Event()

    def measured(*given: Any, **more: Any) -> Tensor:
        content = remainder_of(*given, **more)
        sizes.append(content.nbytes)
        return content

    def work(worker: int, folder: Path, crashes: Any) -> tuple[Tensor, Tensor]:
        """Return the weights and the EMA with which the site has begun."""
        model = nn.Linear(512, 512, bias=False)
        ema = copy.deepcopy(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        given = {"model": model, "optimizer": optimizer, "ema": ema, "checkpoint_every": 1}
        with (
            suppress(Crash),
            gm.join(address, method=METHOD, worker=worker, folder=folder, **given) as run,
        ):
            first = model.weight.detach().clone(), ema.weight.detach().clone()
            while not run.over:
                if crashes():
                    raise Crash
                optimizer.zero_grad()
                model(torch.randn(4, 512)).square().mean().backward()
                optimizer.step()
                ema.weight.data.fill_(MARK * worker)
                run.step(1.0)
                is_done.wait(0.004 * run.steps_completed**1.2)  # so the run outlasts the return
        return first

    def has_saved() -> bool:
        return max(complete(tmp_path / "worker-001"), default=0) >= 2

    monkeypatch.setattr(syncer_link, "remainder_of", measured)
    with with_syncers(tmp_path, METHOD, 2, 20) as (address, _), ThreadPoolExecutor() as threads:
        other = threads.submit(work, 0, tmp_path, lambda: False)
        try:
            work(1, tmp_path, has_saved)
            weights, ema = work(1, tmp_path if has_disk else tmp_path / "new", lambda: True)
        finally:
            is_done.set()
        other.result()
    assert torch.equal(ema, torch.full_like(ema, MARK) if has_disk else weights)
    assert max(sizes) < ema.nbytes / 10


@pytest.mark.parametrize("kind", ["module", "part", "parameters"])
def test_a_new_ema_tells_layers_with_equal_first_values_apart(kind: str) -> None:
    def block() -> nn.Module:
        return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.BatchNorm1d(4))

    model = nn.Sequential(block(), block())
    followed = {"module": model, "part": model[1]}.get(kind, nn.ParameterList(model.parameters()))
    average = copy.deepcopy(followed)
    ema = Ema(average)
    ema.begin(model, dict(model.named_parameters()))
    for tensor in filter(Tensor.is_floating_point, model.state_dict().values()):
        tensor.uniform_()
    ema.follow_start(model, ALONE)
    torch.testing.assert_close(average.state_dict(), followed.state_dict())
