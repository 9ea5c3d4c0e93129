"""Real text without a download: the sources of this Python's packages, as tokens."""

import random
from importlib.util import find_spec
from pathlib import Path

import numpy as np

from gpu_runs.programs.shapes import HELD_OUT_TOKENS

CHARACTERS_PER_TOKEN = 6  # more than code has, so that the text suffices
FILE_CHARACTERS_MAX = 50_000  # longer files are mostly generated tables
TOKENIZER_FILES = 1500


def write_tokens(path: Path, count: int, vocabulary: int) -> None:
    """Write held-out tokens, and then `count` others, from a tokenizer that is trained here."""
    from tokenizers import ByteLevelBPETokenizer

    files = sorted(Path(find_spec("torch").origin).parents[1].rglob("*.py"))
    random.Random(0).shuffle(files)
    count += HELD_OUT_TOKENS
    texts, missing = [], CHARACTERS_PER_TOKEN * count
    while files and missing > 0:
        texts.append(files.pop().read_text("utf-8", errors="replace")[:FILE_CHARACTERS_MAX])
        missing -= len(texts[-1])
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts[:TOKENIZER_FILES], vocabulary, show_progress=False)
    tokens = np.concatenate(
        [np.array(each.ids, np.int32) for each in tokenizer.encode_batch(texts)]
    )
    if len(tokens) < count:
        raise SystemExit(f"the packages have {len(tokens)} of {count} tokens; give fewer --steps")
    np.save(path, tokens[:count])
