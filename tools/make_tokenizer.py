"""Make the shipped tokenizer from the shipped text; needs the library tokenizers.

    python tools/make_tokenizer.py src/gossamer/data/tokenizer.json

2,048 tokens: all 256 bytes, so that any text can be written, what is frequent in Shakespeare, and
the end of a text.
"""

import sys
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from gossamer.tasks.text import TextTask

VOCABULARY = 2048


def main(path: Path) -> None:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=VOCABULARY,
        special_tokens=["<|endoftext|>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    text = TextTask().read().tobytes().decode()
    tokenizer.train_from_iterator([text], trainer)
    tokenizer.save(str(path), pretty=False)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
