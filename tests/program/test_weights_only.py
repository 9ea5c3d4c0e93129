"""A site whose disk has no room for its optimizer's state still outlasts the other processes."""

import asyncio
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

import gossamer as gm
from gossamer.cluster.checkpoints.disk_room import bytes_in
from gossamer.core.files.checkpoint_folders import complete
from gossamer.report.exporting import export_run
from harnesses.joining import with_syncers

pytestmark = pytest.mark.extended

WIDTH, EXAMPLES, LOST_AT = 30_000, 40, 22
WEIGHTS_BYTES = 4 * WIDTH * EXAMPLES
METHODS = {
    "default": gm.DecoupledDiLoCo(inner_steps=5, codec="none", codec_down="none"),
    "diloco": gm.DiLoCo(inner_steps=5),
}


def small_disk(root: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a site's folder, on a disk with 22 bytes for each parameter."""
    site = root / "site"
    total = round(5.5 * WEIGHTS_BYTES)
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(total=total, free=total - bytes_in([site]))
    )
    return site


@pytest.mark.parametrize("name", METHODS)
def test_a_run_goes_on_from_the_weights_on_its_last_disk(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices
) -> None:
    site = small_disk(tmp_path, monkeypatch)

    def train(host: str, *, is_lost: bool) -> tuple[torch.Tensor, list[int]]:
        """Raise the row of each example by 1. Adam only takes room."""
        model = torch.nn.ParameterDict({"rows": torch.zeros(EXAMPLES, WIDTH)})
        optimizer = torch.optim.AdamW(model.parameters(), 0.0)
        model["rows"].grad = torch.ones_like(model["rows"])
        (tmp_path / host).mkdir()
        seen = []
        with (
            with_syncers(tmp_path / host, METHODS[name], 1, None) as (address, _),
            gm.join(address, model=model, optimizer=optimizer, folder=site) as run,
        ):
            loader = run.prepare(torch.utils.data.DataLoader(range(EXAMPLES)))
            for _ in run.epochs(1):
                for (example,) in loader:
                    if is_lost and len(seen) == LOST_AT:
                        raise ConnectionError("the host is gone")
                    optimizer.step()
                    model["rows"].data[example] += 1
                    seen.append(int(example))
                    time.sleep(0.1)  # so that merges keep up
                    run.step(0.0)
        return model["rows"].detach(), seen

    with pytest.raises(ConnectionError):
        train("first", is_lost=True)
    saved = complete(site / "worker-000")
    newest = saved[max(saved)]
    copies = 1 if name == "default" else 2  # DiLoCo has its outer momentum
    assert bytes_in([newest]) < (copies + 0.1) * WEIGHTS_BYTES
    export_run(site, tmp_path / "out")
    exported = load_file(tmp_path / "out/model.safetensors")["rows"]
    assert torch.equal(exported.flatten(), load_file(newest / "worker.safetensors")["parameters"])
    kept = (exported[:, 0] > 0.1).nonzero().flatten().tolist()
    assert kept

    rows, seen = train("second", is_lost=False)
    assert (rows > 0.1).all()
    assert len(seen) < EXAMPLES and {*seen, *kept} == {*range(EXAMPLES)}
    assert "with a new inner optimizer state" in notices.texts("resumed")[0]


@pytest.mark.parametrize("has_loader", [True, False])
def test_steps_that_no_syncer_has_merged_are_trained_again(
    has_loader: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = small_disk(tmp_path, monkeypatch)

    def train(host: str, *, is_lost: bool) -> int:
        model = torch.nn.ParameterDict({"rows": torch.zeros(EXAMPLES, WIDTH)})
        optimizer = torch.optim.AdamW(model.parameters(), 0.0)
        model["rows"].grad = torch.ones_like(model["rows"])
        (tmp_path / host).mkdir()
        count = 0
        with (
            with_syncers(tmp_path / host, METHODS["default"], 1, None) as (address, _),
            gm.join(address, model=model, optimizer=optimizer, folder=site) as run,
        ):
            if has_loader:
                loader = run.prepare(torch.utils.data.DataLoader(range(EXAMPLES)))
                steps = (batch for _ in run.epochs(1) for batch in loader)
            else:
                steps = run.steps(EXAMPLES)
            for _ in steps:
                if is_lost and count == LOST_AT:
                    raise ConnectionError("the host is gone")
                optimizer.step()
                count += 1
                time.sleep(0.05)
                run.step(0.0)
        return count

    with monkeypatch.context() as silent, pytest.raises(ConnectionError):
        silent.setattr(gm.DecoupledDiLoCo, "run_syncer", lambda *_: asyncio.Event().wait())
        train("first", is_lost=True)
    assert complete(site / "worker-000")
    assert train("second", is_lost=False) >= EXAMPLES
