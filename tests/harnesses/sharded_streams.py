"""Numbered examples in shards of unequal lengths, in the formats of three stream libraries."""

import itertools
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

os.environ.update(LITDATA_DISABLE_VERSION_CHECK="1", HF_HUB_OFFLINE="1")
BATCH = 4


def shards_of(count: int, mean: int) -> list[range]:
    """Return the examples of an even number of shards."""
    lengths = (mean + (-1) ** n * (1 + n // 2 * 7 % (mean // 2)) for n in range(count))
    return [range(*ends) for ends in itertools.pairwise([0, *itertools.accumulate(lengths)])]


def write(library: str, folder: Path, shards: list[range]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for index, shard in enumerate(shards):
        if library == "datasets":
            lines = (json.dumps({"n": n}) for n in (-1, *shard))
            (folder / f"{index:05}.jsonl").write_text("\n".join(lines))
        elif library == "webdataset":
            import webdataset

            with webdataset.TarWriter(str(folder / f"{index:05}.tar")) as writer:
                for n in shard:
                    writer.write({"__key__": str(n), "cls": n})
        else:
            from litdata.streaming import Cache, TokensLoader

            if not index:
                cache = Cache(str(folder), chunk_size=1, item_loader=TokensLoader())
            cache[index] = torch.tensor(shard, dtype=torch.int32).repeat_interleave(2)
    if library == "litdata":
        cache.done()
        cache.merge()


def loader_of(library: str, folder: Path, processes: int, read: Callable[[int], int] = int) -> Any:
    """Return a shuffling loader, which passes each example that it reads through `read`."""
    files = sorted(map(str, folder.glob("0*")))
    if library == "datasets":
        import datasets

        stream = datasets.IterableDataset.from_generator(_rows, gen_kwargs={"files": files})
        stream = stream.filter(lambda row: row["n"] >= 0).map(lambda row: {"n": read(row["n"])})
        return DataLoader(stream.shuffle(0, buffer_size=8), BATCH, num_workers=processes)
    if library == "webdataset":
        import webdataset

        stream = webdataset.WebDataset(files, shardshuffle=100).decode().to_tuple("cls")
        stream = stream.map_tuple(read).shuffle(8).batched(3, partial=False)
        loader = webdataset.WebLoader(stream, batch_size=None, num_workers=processes)
        return loader.unbatched().shuffle(8).batched(BATCH).map(lambda batch: {"n": batch[0]})
    import litdata

    stream = litdata.StreamingDataset(
        str(folder), item_loader=litdata.TokensLoader(2), shuffle=True,
        transform=lambda tokens: {"n": read(int(tokens[0]))},
    )  # fmt: skip
    return litdata.StreamingDataLoader(
        stream, batch_size=BATCH, num_workers=processes, drop_last=True
    )


def _rows(files: list[str]) -> Any:
    for name in files:
        yield from map(json.loads, Path(name).read_text().splitlines())
