"""Only large models load Numba, wherever it is installed, and sites without it train along."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import torch

import gossamer as gm
from gossamer.cluster.process.syncers.user_syncer import UserSyncerProcess
from gossamer.comm.codec import kernels
from gossamer.runtime.compiling import prepare_kernels
from harnesses.joining import coordinator_and_syncers
from harnesses.notices import Notices
from harnesses.tiers import scheduled

LARGE = kernels.LARGE_VALUES

SITE = """
import json, os, sys, time, zlib
from pathlib import Path
import torch
import gossamer as gm
from gossamer.comm.codec import kernels

folder, side = Path(sys.argv[1]), int(sys.argv[2])
try:
    (folder / "first").mkdir()
except FileExistsError:
    sys.modules["numba"] = None  # the second site lacks it
torch.manual_seed(0)
model = torch.nn.Linear(side, side)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with gm.join(model=model, optimizer=optimizer) as run:
    is_loaded = sys.modules.get("numba") is not None
    while not run.over:
        model.weight.data[run.worker :: 2] += 0.001
        time.sleep(0.1)
        optimizer.step()
        run.step(num_samples=1)
weights = model.weight.data
means = [float(weights[worker::2].mean()) for worker in range(2)]
result = {"is_loaded": is_loaded, "means": means, "crc": zlib.crc32(weights.numpy())}
(folder / f"{run.worker}.json").write_text(json.dumps(result))
"""

WITHOUT_CACHE = """
import torch
from gossamer.comm.codec import codec_of, kernels
import numba.core.caching

def refuse(self):
    raise PermissionError("read-only")

numba.core.caching._CacheLocator.ensure_cache_path = refuse
values = torch.randn(1000)
expected = codec_of("ternary").encode(values)
assert kernels.load_kernels(kernels.LARGE_VALUES) is None
assert kernels.kernels_for([values]) is not None
print(torch.equal(codec_of("ternary").encode(values), expected))
"""


@pytest.fixture(params=["ImportError", "AttributeError"])
def without_numba(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "numba.py").write_text(f"raise {request.param}({str(tmp_path)!r})")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "numba", raising=False)
    monkeypatch.setattr(kernels, "_compiled", kernels._compiled.__wrapped__)


@pytest.mark.usefixtures("without_numba")
def test_only_a_large_run_that_needs_numba_says_that_it_lacks_it(notices: Notices) -> None:
    default = gm.build_method("recommended", {})
    on_host = torch.zeros(1)
    prepare_kernels(default, on_host, LARGE - 1)
    prepare_kernels(default, on_host.to("meta"), LARGE)
    prepare_kernels(gm.DiLoCo(codec="bf16"), on_host, LARGE)
    assert notices.codes == []
    prepare_kernels(gm.DiLoCo(codec="int4"), on_host, LARGE)
    prepare_kernels(default, on_host, LARGE)
    assert notices.codes == ["no_kernels"]
    assert kernels.kernels_for([on_host]) is None


@pytest.mark.extended
def test_the_syncer_of_a_program_compiles_before_the_run_begins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: list[int] = []
    sizes_at_join: list[int] = []
    join = UserSyncerProcess._join

    async def noted_compiling(_: UserSyncerProcess, num_values: int) -> None:
        sizes.append(num_values)

    async def noted_join(syncer: UserSyncerProcess) -> None:  # the run waits for this
        sizes_at_join.extend(sizes)
        await join(syncer)

    monkeypatch.setattr(UserSyncerProcess, "_prepare_kernels", noted_compiling)
    monkeypatch.setattr(UserSyncerProcess, "_join", noted_join)
    model = torch.nn.Linear(30, 10)
    method = gm.DecoupledDiLoCo(inner_steps=2, fragments=1)
    with (
        coordinator_and_syncers(tmp_path, method, workers=1, rounds=None) as address,
        gm.join(address, method=method, model=model) as run,
    ):
        for _ in run.steps(2):
            model.bias.data += 0.01
            run.step(1.0, num_samples=1)
    assert sizes_at_join == [30 * 10 + 10]


def launch(folder: Path, side: int) -> tuple[list[dict], str]:
    """Return the results of two sites, of which one cannot import Numba, and the run's output."""
    (folder / "program.py").write_text(SITE)
    command = ["gossamer", "launch", "--workers", "2", "--rounds", "2", "--out", folder / "run"]
    command += ["--method", "recommended:inner_steps=6", "--restarts", "0"]
    command += ["--", sys.executable, folder / "program.py", folder, str(side)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    return [json.loads((folder / f"{worker}.json").read_text()) for worker in range(2)], output


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("side", [600, 2900])
def test_sites_with_and_without_numba_end_with_one_model(side: int, tmp_path: Path) -> None:
    results, output = launch(tmp_path, side)
    is_large = side**2 >= LARGE
    assert sorted(result["is_loaded"] for result in results) == [False, is_large]
    assert ("Numba cannot be used" in output) == is_large
    assert results[0]["crc"] == results[1]["crc"]
    assert min(results[0]["means"]) > 0.003  # about half of each site's twelve steps


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("num_ranks", scheduled(2))
def test_ranks_that_start_at_once_share_an_empty_cache(num_ranks: int, tmp_path: Path) -> None:
    program = WITHOUT_CACHE.replace(
        "numba.core.caching._CacheLocator.ensure_cache_path = refuse", ""
    )
    command = [sys.executable, "-c", program]
    options = {"env": os.environ | {"NUMBA_CACHE_DIR": str(tmp_path)}, "text": True}
    with ThreadPoolExecutor(num_ranks) as pool:
        printed = list(pool.map(partial(subprocess.check_output, **options), num_ranks * [command]))
    assert list(tmp_path.rglob("*.nbc"))
    printed.append(subprocess.check_output(command, **options))  # from what they have stored
    assert [text.split() for text in printed] == (num_ranks + 1) * [["True"]]


@pytest.mark.extended
@pytest.mark.processes
def test_kernels_are_compiled_where_no_cache_can_be_written(warm_python: Path) -> None:
    printed = subprocess.check_output([warm_python, "-c", WITHOUT_CACHE], text=True)
    assert printed.split() == ["True"]
