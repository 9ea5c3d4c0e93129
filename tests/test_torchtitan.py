"""The parts of `gossamer.torchtitan` that run without torchtitan; see also `tests/stress`."""

from functools import partial
from importlib import metadata
from itertools import islice
from types import SimpleNamespace
from typing import Any

import pytest
from datasets import Dataset
from datasets.distributed import split_dataset_by_node
from torchdata.stateful_dataloader import StatefulDataLoader

from gossamer.cluster.checkpoints.user_state import decode_state, encode_state
from gossamer.errors import ConfigError
from gossamer.torchtitan.__main__ import main
from gossamer.torchtitan.data import SiteData
from gossamer.torchtitan.releases import TESTED, installed_release
from gossamer.torchtitan.trainer import check_config
from harnesses.notices import noticed

pytestmark = pytest.mark.filterwarnings("ignore:.*set_vital")  # torchdata's use of torch

ROWS = [{"row": row} for row in range(48)]


class ParallelAwareDataloader(StatefulDataLoader[Any]):
    """A loader that shards as torchtitan's does: a table, or a stream of several files."""

    def __init__(self, files: int | None, *, dp_rank: int, dp_world_size: int) -> None:
        table = Dataset.from_list(ROWS)
        rows = table if files is None else table.to_iterable_dataset(files)
        super().__init__(split_dataset_by_node(rows, dp_rank, dp_world_size), batch_size=None)

    def state_dict(self, *_: object) -> Any:
        raise AssertionError("torchtitan's uses pickle")

    load_state_dict = state_dict


def data_of(files: int | None, site: int, rank: int = 0, ranks: int = 2) -> SiteData:
    build = partial(ParallelAwareDataloader, files, dp_rank=rank, dp_world_size=ranks)
    return SiteData(build, site, 2)


@pytest.mark.parametrize("files", [None, 1, 3, 8])
def test_sites_of_two_and_three_ranks_read_each_row_once(files: int | None) -> None:
    read = [
        batch["row"]
        for site, ranks in enumerate((2, 3))
        for rank in range(ranks)
        for batch in data_of(files, site, rank, ranks)
    ]
    assert sorted(read) == list(range(48))


@pytest.mark.parametrize("files", [None, 1, 8])
def test_a_stored_position_holds_after_a_restart_and_a_rollback(files: int | None) -> None:
    data = data_of(files, 1)
    list(islice(data, 3))
    stored = encode_state(data.state_dict(), lambda _, tensor: tensor)
    following = list(islice(data, 4))
    for resumed in (data_of(files, 1), data):
        resumed.load_state_dict(decode_state(stored, lambda _, tensor: tensor))
        assert list(islice(resumed, 4)) == following


def test_a_position_in_another_shard_is_dropped_with_a_warning() -> None:
    before, after = data_of(None, 1), data_of(None, 1, ranks=3)
    next(before)
    with noticed("data_shards_changed", match="4 shards.* 6"):
        after.load_state_dict(before.state_dict())
    assert next(after) == ROWS[24]


def test_pipeline_stages_are_refused() -> None:
    config = SimpleNamespace(parallelism=SimpleNamespace(pipeline_parallel_degree=1))
    check_config(config)
    config.parallelism.pipeline_parallel_degree = 2
    with pytest.raises(ConfigError, match=r"pipeline_parallel_degree.*1.*2.*FSDP"):
        check_config(config)


@pytest.mark.parametrize(
    ("version", "taken"), [("0.2.2", "0.2.2"), ("0.3.1.dev7+cu130", "0.3.0"), ("0.10.0", "0.4.0")]
)
def test_an_untested_release_gets_one_warning(
    version: str, taken: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(metadata, "version", lambda _: version)
    assert installed_release() is TESTED[taken]
    assert [version in line for line in caplog.messages] == [True] * (version != taken)


def test_an_old_release_is_refused_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(metadata, "version", lambda _: "0.2.1")
    with pytest.raises(SystemExit, match="2"):
        main()
    (line,) = capsys.readouterr().err.splitlines()
    assert all(version in line for version in ("0.2.1", *TESTED))
