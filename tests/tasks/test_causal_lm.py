"""Models on tokens: what is read and tokenized, and what transformers makes of what is written.

No test reaches the network: the hub's libraries are told that they are offline.
"""

import dataclasses
import gzip
import json
import math
import re
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from huggingface_hub.utils import filter_repo_objects

import gossamer as gm
from gossamer.deployment import job_of
from gossamer.errors import ConfigError
from gossamer.recipe.loading import load_recipe
from gossamer.tasks.causal_lm import CausalLMTask, exported_writer, find_model
from gossamer.tasks.data import token_files
from gossamer.tasks.data.corpus import Corpus, Piece, TextFiles
from gossamer.tasks.data.token_files import open_tokens, tokenize
from gossamer.tasks.data.tokenizer import Tokenizer, shipped_tokenizer
from gossamer.tasks.models.llama import SHAPES, LlamaShape
from gossamer.training.generate import generate
from gossamer.training.task import Counts, Exports, Predicts, Prepares, StandsForText, Writes

SHAPE = LlamaShape(dim=16, num_layers=2, num_heads=2, num_kv_heads=1, ffn_dim=24, max_length=64)
LLAMA = {
    "model_type": "llama", "vocab_size": 2048, "hidden_size": 16, "intermediate_size": 24,
    "num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 1,
}  # fmt: skip
GPT2 = {"model_type": "gpt2", "vocab_size": 2050, "n_embd": 16, "n_layer": 1, "n_head": 2}
TEXTS = ["To be, or not to be,\nthat is the question.\n", "", "Née 漢 🙂"]


@pytest.fixture(autouse=True)
def quiet_world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A cache of the test's own, and no network."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


@pytest.fixture(scope="module")
def tokenizer() -> Tokenizer:
    return Tokenizer(shipped_tokenizer())


@pytest.fixture
def book(tmp_path: Path) -> Path:
    """A text of about 6,000 tokens."""
    words = np.random.default_rng(0).choice(["love", "KING.", "the", "sword\n", "is"], 6000)
    path = tmp_path / "book.txt"
    path.write_text(" ".join(words))
    return path


def make(data: Path | str, **changes: Any) -> CausalLMTask:
    sizes = {"batch_size": 2, "sequence_length": 16, "eval_sequences": 4, "probe_sequences": 1}
    return CausalLMTask(**{"model": SHAPE, "data": data, **sizes, **changes})


def config(folder: Path, values: dict[str, Any]) -> Path:
    path = folder / "config.json"
    path.write_text(json.dumps(values))
    return path


# -------------------------------------------------------------------------------------- tokens


def test_each_text_ends_with_its_token_whatever_it_is_read_from(
    tmp_path: Path, tokenizer: Tokenizer
) -> None:
    import pyarrow
    from pyarrow import parquet

    folder = tmp_path / "texts"
    folder.mkdir()
    rows = [{"n": 1, "body": text} for text in TEXTS]
    (tmp_path / "a.jsonl").write_text("\n\n".join(json.dumps(row) for row in rows))
    (tmp_path / "a.json.gz").write_bytes(gzip.compress((tmp_path / "a.jsonl").read_bytes()))
    parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet")
    for index, text in enumerate(TEXTS):
        (folder / f"{index}.txt").write_text(text)
    (folder / "notes.pdf").write_text("no text")
    end = [tokenizer.end]
    expected = tokenizer.encode(TEXTS[0]) + end + tokenizer.encode(TEXTS[2]) + end
    for name in ("a.jsonl", "a.json.gz", "a.parquet", "texts"):
        column = "text" if name == "texts" else "body"
        found = open_tokens(make(tmp_path / name, column=column).tokens)
        assert found.dtype == np.uint16
        assert found.tolist() == expected, name


def test_a_long_text_is_one_text(book: Path, tokenizer: Tokenizer) -> None:
    """It is read in pieces; only the last ends it."""
    text = book.read_text() * 8
    book.write_text(text)
    pieces = list(TextFiles([book], "text").pieces())
    assert len(pieces) > 2
    assert "".join(piece.text for piece in pieces) == text
    assert [piece.ends for piece in pieces] == [False] * (len(pieces) - 1) + [True]
    assert pieces[-1].done == 1.0
    ids = open_tokens(make(book).tokens)
    assert ids[-1] == tokenizer.end and (ids == tokenizer.end).sum() == 1
    assert tokenizer.decode(ids.tolist()) == text


def test_what_texts_and_their_files_may_look_like(tmp_path: Path, tokenizer: Tokenizer) -> None:
    """Half a character in JSON costs no run, and names may be in capitals."""
    (tmp_path / "A.JSONL").write_text(r'{"text": "love \ud83d."}')
    (tmp_path / "B.TXT.GZ").write_bytes(gzip.compress(b"KING"))
    expected = [*tokenizer.encode("love ?."), tokenizer.end, *tokenizer.encode("KING")]
    assert open_tokens(make(tmp_path).tokens).tolist() == [*expected, tokenizer.end]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_a_text_is_the_same_whatever_program_saved_it(
    tmp_path: Path, encoding: str, line_end: str
) -> None:
    text = "To be,\nnée 漢 🙂\n"
    lines = f'{{"text": "To\u2028be"}}{line_end * 2}{{"text": "née"}}{line_end}'
    (tmp_path / "a.txt").write_bytes(text.replace("\n", line_end).encode(encoding))
    (tmp_path / "b.jsonl").write_bytes(lines.encode(encoding))
    pieces = TextFiles([tmp_path / "a.txt", tmp_path / "b.jsonl"], "text").pieces()
    assert [piece.text for piece in pieces] == [text, "To\u2028be", "née"]


def test_texts_are_tokenized_once_and_again_where_something_differs(book: Path) -> None:
    first = make(book).tokens
    made = (first / "tokens.bin").stat().st_ino
    assert make(book, sequence_length=8).tokens == first
    assert (first / "tokens.bin").stat().st_ino == made
    content = bytearray((first / "tokens.bin").read_bytes())
    content[100] ^= 1
    (first / "tokens.bin").write_bytes(content)
    assert make(book).tokens == first  # made again, as its checksum was wrong
    content[100] ^= 1
    assert (first / "tokens.bin").read_bytes() == content
    (first.parent / f".{first.name}.1.partial").mkdir()  # of a process that was killed
    (first / "tokens.bin").unlink()
    assert make(book).tokens == first
    book.write_text(book.read_text() + "x")
    assert make(book).tokens != first
    assert not list(first.parent.glob(".*.partial"))


def test_progress_is_told_where_there_is_no_terminal(
    book: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    book.write_text(book.read_text() * 8)  # four pieces
    _ = make(book).tokens
    assert capsys.readouterr().err == ""  # what is quick shows nothing
    monkeypatch.setattr(token_files, "_QUIET_BATCHES", 0)
    monkeypatch.setattr(token_files, "_BATCH_CHARACTERS", 1)
    book.write_text(book.read_text() + ".")
    _ = make(book).tokens
    told = capsys.readouterr().err.splitlines()
    assert told[0].startswith("tokenizing the texts: ")
    assert told[-1] == "tokenizing the texts: 100%" and len(told) > 2


def test_of_several_that_need_the_same_tokens_one_makes_them(
    tokenizer: Tokenizer, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The first is held in the middle of it until the second has said that it waits."""
    waits = threading.Event()
    reads = []

    class Held(Corpus):
        def identity(self) -> str:
            return "held"

        def pieces(self) -> Iterator[Piece]:
            reads.append(1)
            second.start()
            assert waits.wait(60)
            yield Piece("text", True, 1.0)

    def lock(descriptor: int, operation: int) -> None:
        try:
            real_lock(descriptor, operation)
        except BlockingIOError:
            waits.set()
            raise

    real_lock = token_files.lock
    monkeypatch.setattr(token_files, "lock", lock)
    found = []
    second = threading.Thread(target=lambda: found.append(tokenize(Held(), tokenizer)))
    found.append(tokenize(Held(), tokenizer))
    second.join(60)
    assert len(reads) == 1
    assert found[0] == found[1]
    assert "another process tokenizes the same texts; waiting for it" in capsys.readouterr().err


def test_a_data_set_of_the_hub(monkeypatch: pytest.MonkeyPatch, tokenizer: Tokenizer) -> None:
    import datasets

    def load(name: str, subset: str | None, *, split: str) -> Any:
        if name != "org/plays":
            raise FileNotFoundError(f"{name} is not on the hub")
        assert (subset, split) == ("small", "train[:10%]")
        return datasets.Dataset.from_dict({"id": [1, 2], "play": ["To be", None]})

    monkeypatch.setattr(datasets, "load_dataset", load)
    chosen = {"hub_subset": "small", "hub_split": "train[:10%]"}
    task = make("org/plays", column="play", **chosen)
    assert open_tokens(task.tokens).tolist() == [*tokenizer.encode("To be"), tokenizer.end]
    with pytest.raises(ConfigError, match=r"'org/plays' has no 'plai'; did you mean 'play'\?"):
        _ = make("org/plays", column="plai", **chosen).tokens
    with pytest.raises(ConfigError, match="no such file, and the hub's data set cannot be loaded"):
        _ = make("org/other").tokens


# --------------------------------------------------------------------------------------- the task


def test_the_task_is_all_that_it_can_be(book: Path, tokenizer: Tokenizer) -> None:
    task = make(book)
    for protocol in (Prepares, Predicts, Counts, StandsForText, Writes, Exports):
        assert isinstance(task, protocol)
    assert (task.unit, task.units_per_batch) == ("tokens", 32)
    rows = torch.cat(task.eval_batches())[:, 1:]
    text = "".join(tokenizer.decode(row) for row in rows.tolist())  # of ASCII, so cut anywhere
    assert task.bytes_per_unit == len(text) / rows.numel()


def test_batches_are_windows_of_the_workers_own_part(book: Path) -> None:
    task = make(book)
    task.prepare(num_workers=3, seed=1, num_steps=5)
    again = make(book)
    again.prepare(num_workers=3, seed=1, num_steps=5)
    for worker, shard in enumerate(task.shards):
        own = np.asarray(shard.text)
        windows = {own[i : i + 17].tobytes() for i in range(len(own) - 16)}
        batch = task.train_batch(worker, 7)
        assert torch.equal(batch, again.train_batch(worker, 7))
        assert all(row.astype(np.uint16).tobytes() in windows for row in batch.numpy())


@pytest.mark.parametrize("tied", [False, True])
def test_transformers_computes_the_same_with_our_llama(
    book: Path, tmp_path: Path, tied: bool, tokenizer: Tokenizer
) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    shape = LlamaShape(**{**SHAPE.__dict__, "tie_embeddings": tied, "rope_theta": 500.0})
    task = make(book, model=shape)
    torch.manual_seed(0)
    model = task.build()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter) * 0.1)  # norm weights too
    task.export(model.state_dict(), tmp_path)
    theirs = AutoModelForCausalLM.from_pretrained(tmp_path)
    ids = task.probe_batch()
    with torch.no_grad():
        assert torch.allclose(theirs(ids).logits, task.logits(model, ids), atol=1e-5)
    read = AutoTokenizer.from_pretrained(tmp_path)
    assert read(TEXTS[2])["input_ids"] == tokenizer.encode(TEXTS[2])
    assert read.eos_token_id == theirs.generation_config.eos_token_id == tokenizer.end
    written = theirs.generate(**read("KING.", return_tensors="pt"), max_new_tokens=3)
    assert written.shape[1] > len(tokenizer.encode("KING."))


@pytest.mark.parametrize("values", [LLAMA, GPT2], ids=["llama", "gpt2"])
def test_models_of_hugging_face(book: Path, tmp_path: Path, values: dict[str, Any]) -> None:
    """New weights come from the seed; what is written can be trained on, sampled and loaded."""
    task = make(book, model=config(tmp_path, values))
    models = []
    for seed in (1, 1, 2):
        torch.manual_seed(seed)
        models.append(task.build().eval())
    ids = task.probe_batch()
    one, same, other = (task.logits(model, ids).detach() for model in models)
    assert one.shape == (1, 17, values["vocab_size"])
    assert torch.equal(one, same) and not torch.equal(one, other)
    assert task.loss(models[0], ids).item() == pytest.approx(math.log(2048), rel=0.05)
    out = tmp_path / "out"
    out.mkdir()
    task.export(models[0].state_dict(), out)
    further = make(book, model=out)
    assert torch.equal(further.logits(further.build().eval(), ids), one)
    with torch.device("meta"):
        assert next(further.build().parameters()).is_meta
    writer = exported_writer(out, "any", 16)
    assert generate(writer, "KING", length=9, seed=0) == generate(
        further.writer(models[0]), "KING", length=9, seed=0
    )


def test_a_pretrained_model_asks_for_no_kernels_of_the_hub(book: Path, tmp_path: Path) -> None:
    """transformers would look for them when training begins, and refuse a device without any."""
    task = make(book, model=config(tmp_path, GPT2))
    task.export(task.build().state_dict(), tmp_path / "saved")
    model = make(book, model=tmp_path / "saved").build().eval().to("meta")
    assert model.train().training
    assert not getattr(model, "use_kernels", False)


def test_a_sample_ends_where_the_text_does(book: Path, tokenizer: Tokenizer) -> None:
    task = make(book)
    script = iter([*tokenizer.encode("Née"), tokenizer.end, *tokenizer.encode("more")])

    def logits(ids: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.one_hot(torch.tensor([[next(script)]]), tokenizer.size)

    writer = dataclasses.replace(task.writer(task.build()), logits=logits)
    assert generate(writer, "x", length=9, temperature=0.0, seed=0) == "Née"


def test_a_tokenizer_that_drops_white_space_and_knows_little(book: Path, tmp_path: Path) -> None:
    """Neither costs a run: texts can be written, and there is no loss per byte of nothing."""
    words = {"[UNK]": 0, "</s>": 1}
    model = {"type": "WordLevel", "vocab": words, "unk_token": "[UNK]"}
    special = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False}
    added = [{"id": n, "content": word, "special": True, **special} for word, n in words.items()]
    content = {"model": model, "added_tokens": added, "pre_tokenizer": {"type": "Whitespace"}}
    (tmp_path / "tokenizer.json").write_text(json.dumps(content))
    result = gm.simulate(
        method=gm.DiLoCo(inner_steps=1),
        task=make(book, tokenizer=tmp_path),
        workers=1,
        rounds=1,
        measure=gm.Measure(samples=1),
    )
    assert result.summary["eval_bits_per_byte"] is None
    assert result.summary["eval_loss"] > 0


# ----------------------------------------------------------------------------- recipes and refusals


def recipe(folder: Path, task: str) -> Path:
    path = folder / "r.toml"
    path.write_text(f'[task]\nname = "causal_lm"\n{task}\n[method]\nname = "diloco"\n')
    return path


def test_workers_compare_what_they_read_and_not_where_it_lies(book: Path, tmp_path: Path) -> None:
    about = []
    for name in ("one", "two"):
        folder = tmp_path / name
        folder.mkdir()
        (folder / "book.txt").write_text(book.read_text())
        config(folder, LLAMA)
        settings = 'data = "book.txt"\nmodel = "config.json"'
        about.append(dict(job_of(load_recipe(recipe(folder, settings))).about_task))
    assert about[0] == about[1]
    config(tmp_path / "two", {**LLAMA, "rms_norm_eps": 1e-4})
    changed = job_of(load_recipe(tmp_path / "two" / "r.toml")).about_task
    assert {key for key in changed if changed[key] != about[0][key]} == {"model"}


@pytest.mark.parametrize(
    ("task", "message"),
    [
        ('model = "lama-tiny"', r"^task: unknown model 'lama-tiny'; did you mean 'llama-tiny'\?"),
        (
            'model = "org/none"',
            "'org/none' .*not a file or folder.*cannot be loaded",
        ),
        ('tokenizer = "org/none"', "'org/none' is not a file or folder here"),
        ('data = "none.txt"', r"task\.data: no file or folder 'none\.txt' in "),
        ('model = "./none"', r"task\.model: no file or folder"),
        ('column = "body"', "column: 'body' would be ignored, as 'shakespeare' is plain text"),
        ('hub_split = "test"', "hub_subset and hub_split would be ignored"),
        ('model = "small.json"', r"vocab_size of 9, and the tokenizer 2048 tokens; enlarge"),
        ('model = "vision.json"', "which transformers cannot use as a causal language model"),
        ('model = "nothing.json"', "no configuration of a model in"),
        ('tokenizer = "nothing.json"', "is not a tokenizer: it has no 'model'"),
        ('tokenizer = "newer.json"', r"newer\.json' .*tokenizer.*installed version"),
        ('model = "heads.json"', "no configuration of a model in .*attention heads"),
        ('model = ""', r"task\.model is empty"),
        ('model = "weightless"', r"has no tokenizer\.json; set task\.tokenizer"),
    ],
)
def test_mistakes_are_named(tmp_path: Path, task: str, message: str) -> None:
    (tmp_path / "small.json").write_text(json.dumps({**LLAMA, "vocab_size": 9}))
    (tmp_path / "vision.json").write_text(json.dumps({"model_type": "vit"}))
    (tmp_path / "nothing.json").write_text("{}")
    (tmp_path / "newer.json").write_text('{"model": {"type": "Invented"}}')
    (tmp_path / "heads.json").write_text(json.dumps({**LLAMA, "num_attention_heads": 5}))
    (tmp_path / "weightless").mkdir()
    config(tmp_path / "weightless", LLAMA)
    with pytest.raises(ConfigError, match=message):
        read = load_recipe(recipe(tmp_path, task))
        read.task.build(read.train)


def test_a_model_of_the_hub_is_downloaded_once_and_without_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some have the same weights for other libraries beside them."""
    asked: list[dict[str, Any]] = []

    def download(name: str, **patterns: Any) -> str:
        asked.append(patterns)
        return str(tmp_path)

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    assert [find_model("some/model") for _ in range(2)] == [tmp_path, tmp_path]
    files = ["config.json", "model.safetensors", "consolidated.safetensors", "onnx/config.json"]
    (patterns,) = asked
    assert list(filter_repo_objects(files, **patterns)) == files[:2]


def test_a_model_that_looks_ahead_is_refused(book: Path, tmp_path: Path) -> None:
    """Its loss would fall to nothing. BERT's kind has to be told not to."""
    sizes = {"num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 24}
    bert = {"model_type": "bert", "vocab_size": 2048, "hidden_size": 16, **sizes}
    with pytest.raises(ConfigError, match=r'bert in .* sees the tokens .* "is_decoder": true'):
        make(book, model=config(tmp_path, bert)).build()
    make(book, model=config(tmp_path, {**bert, "is_decoder": True})).build()


def test_texts_that_cannot_be_read_are_named(tmp_path: Path) -> None:
    torn = gzip.compress(b"love")[:10] + b"\xff" * 20
    bad = {
        "a.txt": (b"love\nn\xe9e", "cannot be read: line 2 is not in UTF-8"),
        "a.txt.gz": (b"not packed", "cannot be unpacked"),
        "torn.txt.gz": (torn, "cannot be unpacked"),
        "d.jsonl": (b'{"text": ""}\n{"text": "n\xe9e"}', "cannot be read: line 2 is not in UTF-8"),
        "a.jsonl": (b'{"text": 1}', r"line 1 has no text in the column 'text'"),
        "b.jsonl": (b'{"text": "a"}\n[1]', "line 2 is not a JSON object"),
        "c.jsonl": (b'{"text": "a"', "cannot be read: "),
        "a.parquet": (b"PAR?", "cannot be read: "),
        "empty.txt": (b"", "the data has no text in it"),
    }
    for name, (content, message) in bad.items():
        (tmp_path / name).write_bytes(content)
        with pytest.raises(ConfigError, match=message):
            _ = make(tmp_path / name).tokens


def test_a_missing_library_is_named_with_what_installs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    with pytest.raises(ConfigError, match=r"causal_lm.* needs tokenizers; install it with: "):
        CausalLMTask(model="llama-nano")


def test_our_llama_needs_no_transformers(
    book: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "transformers", None)
    task = make(book, model="llama-nano")
    model = task.build()
    task.export(model.state_dict(), tmp_path)
    texts = [
        generate(writer, "KING", length=20, seed=1)
        for writer in (task.writer(model), exported_writer(tmp_path, "llama-nano", 16))
    ]
    assert texts[0] == texts[1]


def test_the_recipes_of_the_how_to_are_understood(tmp_path: Path) -> None:
    page = Path(__file__).parents[2] / "docs" / "how-to" / "language-models.md"
    section, whole, _ = re.findall(r"```toml\n(.*?)```", page.read_text(), flags=re.DOTALL)
    for text in (section + '\n[method]\nname = "diloco"\n', whole):
        (tmp_path / "r.toml").write_text(text)
        assert load_recipe(tmp_path / "r.toml").task.name == "causal_lm"


def test_without_numerics_no_text_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CausalLMTask, "tokens", property(lambda self: pytest.fail("read")))
    with torch.device("meta"):
        model = CausalLMTask(model="llama-110m").build()
    shape = SHAPES["llama-110m"]
    assert model.get_parameter("embedding.weight").shape == (2048, shape.dim)
