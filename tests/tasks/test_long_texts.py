"""A long text reaches the tokenizer in short windows, and has the tokens that it has as a whole."""

import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tokenizers
from tokenizers import Regex, models, normalizers, pre_tokenizers, processors, trainers

from gossamer.tasks.data import corpus, token_files
from gossamer.tasks.data.corpus import TextFiles
from gossamer.tasks.data.token_files import open_tokens, tokenize
from gossamer.tasks.data.tokenizer import Tokenizer

PIECE = 1001
KINDS = ("gpt2", "llama3", "llama2", "unigram", "wordpiece")


def drawn(parts: Sequence[str], count: int) -> str:
    return "".join(np.random.default_rng(0).choice(parts, count))


TEXTS = {
    "words": drawn(["love ", "KING. ", "the", "  ", "é", "e\u0301", "</s>", "it's "], 3000),
    "no spaces": drawn(["漢字", "字", "の", "🙂", "漢"], 6000),
    "letters": drawn(list("ACGT"), 8000),
    "digits": drawn(list("012"), 8000),
    "one letter": "x" + "a" * 8000,
    "a period": "abc" * 3000,
    "spaces": "a" + " " * 5000 + "b",
}


def trained(kind: str) -> Any:
    """Return a small tokenizer that is built like those of a family of models."""
    options: dict[str, Any] = {"vocab_size": 330, "special_tokens": ["</s>", "<unk>"]}
    options["show_progress"] = False
    made = tokenizers.Tokenizer(models.BPE(unk_token="<unk>"))
    trainer: Any = trainers.BpeTrainer(max_token_length=9, **options)
    if kind == "gpt2":
        made.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)
        made.post_processor = processors.ByteLevel(trim_offsets=True)
    elif kind == "llama3":
        words = pre_tokenizers.Split(Regex(r" ?\p{L}+|\p{N}{1,3}|\s+(?!\S)|\s+"), "isolated")
        as_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
        made.normalizer = normalizers.NFC()
        made.pre_tokenizer = pre_tokenizers.Sequence([words, as_bytes])
    elif kind == "llama2":
        steps = [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
        made.normalizer = normalizers.Sequence(steps)
    elif kind == "unigram":
        letters = sorted(set("▁".join(TEXTS.values())))
        parts = [
            "<unk>",
            "</s>",
            *letters,
            "▁love",
            "the",
            "aaa",
            "abcabc",
            "AC",
            "CGT",
            "漢字",
            "01",
        ]
        made.model = models.Unigram([(part, -1 - n / 64) for n, part in enumerate(parts)], 0)
        made.pre_tokenizer = pre_tokenizers.Metaspace()
        return made  # its trainer gives other tokens each time
    else:
        made.model = models.WordPiece(unk_token="<unk>", max_input_chars_per_word=20)
        made.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
        trainer = trainers.WordPieceTrainer(**options)
    made.train_from_iterator([text[:300] for text in TEXTS.values()], trainer)
    return made


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
def test_one_long_line_has_the_tokens_of_the_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(corpus, "_PIECE_BYTES", PIECE * 2)
    for name, value in {"_PIECE": PIECE, "_OVERLAP": 256, "_MARGIN": 64}.items():
        monkeypatch.setattr(token_files, name, value)
    monkeypatch.setattr("gossamer.tasks.data.token_files._BATCH_CHARACTERS", 3 * PIECE)
    reference = trained(kind)
    reference.save(str(tmp_path / "tokenizer.json"))
    tokenizer = Tokenizer(tmp_path / "tokenizer.json")
    lengths: list[int] = []

    def measured(real: Any, texts: Sequence[str]) -> Any:
        lengths.extend(map(len, texts))
        return real(texts)

    for method in ("encode_all", "encodings"):
        monkeypatch.setattr(tokenizer, method, partial(measured, getattr(tokenizer, method)))
    for name, text in TEXTS.items():
        (tmp_path / "a.txt").write_text(text)
        (tmp_path / "b.jsonl").write_text(json.dumps({"text": text}))
        files = TextFiles([tmp_path / "a.txt", tmp_path / "b.jsonl"], "text")
        expected = [*reference.encode(text).ids, tokenizer.end]
        lengths.clear()
        found = open_tokens(tokenize(files, tokenizer)).tolist()
        if kind == "unigram" and name in ("one letter", "a period"):  # many ways are equally good
            spelt = ["".join(map(reference.id_to_token, ids)) for ids in (found, expected * 2)]
            assert spelt[0].replace("▁", "") == spelt[1].replace("▁", ""), name
        else:
            assert found == expected * 2, name
        assert max(lengths) < 3 * PIECE, name
