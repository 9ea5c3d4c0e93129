"""Time and peak memory of tokenizing a text and ten times as much, in many lines and in one.

    python benchmarks/tokenizing.py --megabytes 2

Each size has a process of its own and an empty token cache. Times are without imports. The exit
code is 1 unless ten times the text takes at most twelve times as long, and no more memory than
what the allocator varies by. One row of JSON is parsed in memory, so `one-row.jsonl` misses that.
"""

import argparse
import io
import json
import lzma
import multiprocessing
import os
import resource
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stderr
from importlib import resources
from pathlib import Path

from gossamer.tasks.data.corpus import TextFiles
from gossamer.tasks.data.token_files import tokenize
from gossamer.tasks.data.tokenizer import Tokenizer, shipped_tokenizer

FORMS = ("lines.txt", "rows.jsonl", "one-line.txt", "no-spaces.txt", "one-row.jsonl")
TIME_RATIO_MAX = 12
MEMORY_RATIO_MAX = 1.1


def write(path: Path, size: int) -> None:
    """Write about `size` characters of Shakespeare in the form that the file's name says."""
    packed = resources.files("gossamer") / "data" / "shakespeare.txt.xz"
    text = lzma.decompress(packed.read_bytes()).decode()[:500_000]
    if path.name == "one-line.txt":
        text = text.replace("\n", " ")
    elif path.name == "no-spaces.txt":
        text = "".join(filter(str.isalpha, text))
    text = (text * (size // len(text) + 1))[:size]
    if path.suffix == ".jsonl":
        rows = [text] if path.name == "one-row.jsonl" else text.split("\n\n")
        text = "".join(json.dumps({"text": row}) + "\n" for row in rows)
    path.write_text(text, encoding="utf-8")


def measure(path: Path, tokenizer_file: Path) -> tuple[float, float]:
    """Return the seconds that tokenizing takes, and this process's peak memory in MB."""
    os.environ["XDG_CACHE_HOME"] = str(path.parent)
    tokenizer = Tokenizer(tokenizer_file)
    start = time.perf_counter()
    with redirect_stderr(io.StringIO()):  # its progress
        tokenize(TextFiles([path], "text"), tokenizer)
    seconds = time.perf_counter() - start
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return seconds, peak / (1e6 if sys.platform == "darwin" else 1e6 / 1024)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=float, default=2, help="size of the shorter text")
    parser.add_argument("--tokenizer", type=Path, default=shipped_tokenizer())
    parser.add_argument("--forms", nargs="+", choices=FORMS, default=FORMS)
    options = parser.parse_args()
    size = int(options.megabytes * 1e6)
    print(f"{size / 1e6:g} MB and {size / 1e5:g} MB of text")
    print(f"{'form':15}{'seconds':>14}{'ratio':>7}{'peak MB':>14}{'ratio':>7}")
    all_hold = True
    # The texts are written in processes too: on Linux a child inherits its parent's peak.
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn, max_tasks_per_child=1) as pool:
        for form in options.forms:
            results = []
            for factor in (1, 10):
                with tempfile.TemporaryDirectory() as folder:
                    path = Path(folder) / form
                    pool.submit(write, path, factor * size).result()
                    results.append(pool.submit(measure, path, options.tokenizer).result())
            (short_s, short_mb), (long_s, long_mb) = results
            holds = long_s <= TIME_RATIO_MAX * short_s
            holds &= long_mb <= MEMORY_RATIO_MAX * short_mb
            all_hold &= holds
            print(
                f"{form:15}{short_s:7.2f}{long_s:7.2f}{long_s / short_s:7.1f}"
                f"{short_mb:7.0f}{long_mb:7.0f}{long_mb / short_mb:7.2f}"
                f"{'' if holds else '  too much'}",
                flush=True,
            )
    return 0 if all_hold else 1


if __name__ == "__main__":
    sys.exit(main())
