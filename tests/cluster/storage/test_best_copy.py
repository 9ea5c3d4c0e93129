"""What sites send of their checkpoints: one copy of the best round, and no merged replicas."""

import asyncio
import shutil
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from gossamer.cluster.model.averaging import read_average
from gossamer.cluster.model.best_copy import BestMirror
from gossamer.cluster.model.mirror import FileRequest, ModelFiles, SiteMirror
from gossamer.cluster.model.selection import Selection, Which, select_models
from gossamer.core.files.checkpoint_folders import STATE, read_sealed, seal
from gossamer.errors import CheckpointError

STOPPED = Path(__file__).parents[2] / "releases/stored/1e1035d4/stopped"


def fetch(kind: type[SiteMirror], run: Path, target: Path, which: Which) -> Selection:
    async def ask(request: FileRequest) -> bytes:
        try:
            return b"" if request.action == "close" else sites[request.worker].answer(request)
        except OSError as error:
            raise CheckpointError(str(error)) from None

    async def mirror() -> Selection:
        return await kind(target, ask, [0, 1]).fetch(which)

    with ExitStack() as stack:
        sites = [stack.enter_context(closing(ModelFiles(w))) for w in sorted(run.glob("worker-*"))]
        return asyncio.run(mirror())


@pytest.mark.parametrize("source", [0, 1])
def test_the_best_round_comes_from_the_first_sound_site(source: int, tmp_path: Path) -> None:
    run = shutil.copytree(STOPPED, tmp_path / "run")
    stored = select_models(run, which="best").paths
    if source:
        stored[0].write_bytes(b"damaged")
    fetch(BestMirror, run, tmp_path / "best", "best")
    (file,) = tmp_path.glob("best/**/*.safetensors")
    assert load_file(file).keys() == {"parameters", "buffers", "counters"}
    assert torch.equal(read_average([file])[0], load_file(stored[source])["parameters"])
    selection = select_models(tmp_path / "best", which="best")
    assert (selection.paths, selection.left_out) == ({source: file}, {})


def test_replicas_that_fit_their_own_data_come_from_all_sites(tmp_path: Path) -> None:
    run = shutil.copytree(STOPPED, tmp_path / "run")
    for path in select_models(run, which="best").paths.values():
        label = read_sealed(path.parent)
        (path.parent / STATE).unlink()
        seal(path.parent, label | {"data_weights": [0.5, 0.5]})
    assert fetch(BestMirror, run, tmp_path / "best", "best").paths.keys() == {0, 1}


@pytest.mark.parametrize(("number", "has_unmerged_steps"), [(1, True), (3, False)])
def test_a_replica_is_sent_only_for_its_unmerged_steps(
    number: int, has_unmerged_steps: bool, tmp_path: Path
) -> None:
    fetched = list(fetch(SiteMirror, STOPPED, tmp_path, number).paths.values())
    stored = list(select_models(STOPPED, which=number).paths.values())
    assert torch.equal(read_average(fetched)[0], read_average(stored)[0])
    assert any("state.anchor" in load_file(file) for file in fetched) == has_unmerged_steps
