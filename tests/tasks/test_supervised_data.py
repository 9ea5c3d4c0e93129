"""Supervised data give the tokens, labels and loss of TRL's `SFTTrainer`, or a note or refusal."""

import csv
import json
import shutil
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pytest
import torch
from pyarrow import parquet

from gossamer.errors import ConfigError
from gossamer.tasks.causal_lm import CausalLMTask
from gossamer.tasks.data.packing import Examples
from gossamer.tasks.data.token_files import open_answers
from gossamer.tasks.data.tokenizer import library
from gossamer.training.batches import cut

SPECIAL = ["<s>", "</s>", "<|im_start|>", "<|im_end|>", "<|eot_id|>", "<end_of_turn>", "<|end|>"]
TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}:{{ m.content }}"
    "{% for c in m.tool_calls or [] %}{{ c.function.arguments | tojson }}{% endfor %}<|im_end|>"
    "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant:{% endif %}"
)


def said(*turns: str) -> list[dict[str, Any]]:
    return [{"role": ("user", "assistant")[n % 2], "content": t} for n, t in enumerate(turns)]


def calling(arguments: object) -> list[dict[str, Any]]:
    call = {"type": "function", "function": {"name": "boat", "arguments": arguments}}
    question, answer = said("When?", "At 7.")
    calls = {"role": "assistant", "content": "", "tool_calls": [call]}
    return [question, calls, {"role": "tool", "content": "7"}, answer]


TOOL = {"name": "boat", "description": "Next boat", "parameters": {"type": "object"}}
WITH_TOOLS = {"messages": calling({"pier": 3}), "tools": [{"type": "function", "function": TOOL}]}
SHAREGPT = [
    {"from": "human", "value": "When?"},
    {"from": "function_call", "value": '{"name": "boat", "arguments": {"pier": 3}}'},
    {"from": "observation", "value": "7"},
    {"from": "gpt", "value": "At 7."},
]
ALPACA = {"instruction": "Add", "input": "1 2", "output": "3 é", "history": [["Hi", "Ho"]]}
TURNS = said("Hi", "Ho", "Add\n1 2", "3 é")
SYSTEM = {"role": "system", "content": "Be"}


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model whose tokens are bytes and " a", and whose tokenizer adds a start token."""
    tokenizers, transformers = library("tokenizers"), library("transformers")
    folder, bytewise = tmp_path_factory.mktemp("base"), tokenizers.pre_tokenizers.ByteLevel
    words = {word: n for n, word in enumerate([*SPECIAL, *sorted(bytewise.alphabet()), "Ġa"])}
    inner = tokenizers.Tokenizer(tokenizers.models.BPE(words, [("Ġ", "a")]))
    inner.pre_tokenizer = bytewise(add_prefix_space=False)
    inner.decoder = tokenizers.decoders.ByteLevel()
    inner.add_special_tokens(SPECIAL)
    inner.post_processor = tokenizers.processors.TemplateProcessing(
        "<s> $A", special_tokens=[("<s>", 0)]
    )
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, bos_token="<s>", eos_token="</s>", chat_template=TEMPLATE
    ).save_pretrained(folder)
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=len(words), num_hidden_layers=1, initializer_range=0.3, **sizes
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return folder


@pytest.fixture(autouse=True)
def here(base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A folder with the model; a cache of the test's own, and no network: TRL reports its use."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name in ("HF_HUB_OFFLINE", "HF_HUB_DISABLE_TELEMETRY"):
        monkeypatch.setenv(name, "1")
        monkeypatch.setattr(library("huggingface_hub.constants"), name, True)
    shutil.copytree(base, "base")


def make(rows: list[Any], **changes: Any) -> CausalLMTask:
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    given = {"model": "base", "data": "rows.jsonl", "sequence_length": 96, "eval_sequences": 4}
    return CausalLMTask(**(given | {"answers_only": None} | changes))  # as a recipe does


def use_template(name: str) -> None:
    """Give the model a published template, of which TRL has copies."""
    template = resources.files("trl") / "chat_templates" / f"{name}.jinja"
    Path("base/chat_template.jinja").write_bytes(template.read_bytes())


def text_of(task: CausalLMTask, *, of_answers: bool = False) -> str:
    ids = task.read()[open_answers(task.tokens)] if of_answers else task.read()
    return str(task.decoder.tokenizer.of_transformers.decode(ids.tolist()))


# By name: the template, a row, and that row in a form that TRL reads, if it is another.
FORMS: dict[str, tuple[str, Any, Any]] = {
    "text": ("smollm2", {"text": "Día a día"}, None),
    "text with its end": ("smollm2", {"text": "Done</s>"}, None),
    "completion": ("smollm2", {"prompt": "Sky:", "completion": " blue"}, None),
    "token across the prompt's end": ("smollm2", {"prompt": "It is ", "completion": "a"}, None),
    "completion of messages": ("llama3", {"prompt": TURNS[:3], "completion": TURNS[3:]}, None),
    "alpaca": ("smollm2", ALPACA | {"system": "Be"}, {"messages": [SYSTEM, *TURNS]}),
    "alpaca for gemma": ("gemma", ALPACA, {"messages": TURNS}),
    "template with marks": ("qwen3_training", {"messages": TURNS}, None),
    "tools": ("llama3_1", WITH_TOOLS, None),
    "openai": ("qwen2_5", WITH_TOOLS | {"messages": calling('{"pier":3}')}, WITH_TOOLS),
    "sharegpt": ("qwen2_5", {"conversations": SHAREGPT, "tools": json.dumps([TOOL])}, WITH_TOOLS),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", FORMS)
def test_tokens_and_labels_are_those_of_trl(name: str) -> None:
    template, row, standard = FORMS[name]
    standard = standard or row
    use_template(template)
    trl, task = library("trl"), make([row, row])
    arguments = trl.SFTConfig(
        "out",
        use_cpu=True,
        bf16=False,
        report_to=[],
        max_length=None,
        assistant_only_loss="messages" in standard,
    )
    try:
        trainer = trl.SFTTrainer(
            library("transformers").AutoModelForCausalLM.from_pretrained("base"),
            arguments,
            train_dataset=library("datasets").Dataset.from_list(
                [standard], on_mixed_types="use_json"
            ),
            processing_class=library("transformers").AutoTokenizer.from_pretrained("base"),
        )
    finally:
        library("accelerate.state").AcceleratorState._reset_state(reset_partial_state=True)
    expected = trainer.data_collator(list(trainer.train_dataset))
    ids = task.read().astype(int)
    labels = ids if "text" in row else np.where(open_answers(task.tokens), ids, -100)
    assert ids.tolist() == 2 * expected["input_ids"][0].tolist()
    assert labels.tolist() == 2 * expected["labels"][0].tolist()


def sums(count: int) -> list[dict[str, str]]:
    return [{"instruction": f"{n}?", "output": "I" * (1 + n * n % 31)} for n in range(count)]


def test_the_loss_is_the_models_own_also_in_micro_batches() -> None:
    own = library("transformers").AutoModelForCausalLM.from_pretrained("base")
    for rows in (sums(99), [{"text": str(row)} for row in sums(99)]):
        task = make(rows)
        task.prepare(num_workers=2, seed=0, num_steps=1)
        model, batch = task.build(), task.train_batch(1, 0)
        given = batch if isinstance(batch, dict) else {"input_ids": batch, "labels": batch}
        expected = own(**{k: v for k, v in given.items() if k != "num_labels"}).loss.item()
        for count in (1, 3, 8):
            loss = sum(task.loss(model, part).item() * share for part, share in cut(batch, count))
            assert loss == pytest.approx(expected, abs=1e-5)


def test_each_answer_is_trained_once_in_an_epoch_or_held_out() -> None:
    lengths = np.array([4, 9, 5, 30, 10, 3, 11] * 9)
    ends, tokens = lengths.cumsum(), np.arange(lengths.sum())
    firsts, sizes = np.repeat(ends - lengths, lengths), np.repeat(lengths, lengths)
    is_answer = tokens - firsts >= sizes // 2
    examples = Examples(tokens, is_answer, ends, 64, 9)
    examples.prepare(2, 0)
    shards = [examples.train_batch(w, 0, (len(examples.training) + 1 - w) // 2) for w in (0, 1)]
    seen = []
    for batch in (*shards, *examples.eval_batches()):
        for ids, labels in zip(batch["input_ids"].tolist(), batch["labels"].tolist(), strict=True):
            seen += (own := [label for label in labels[1:] if label >= 0])
            assert own and all(firsts[label] in ids or sizes[label] > 10 for label in own)
    assert sorted(seen) == tokens[is_answer].tolist()
    few, long = examples.warnings
    assert "64 task.eval_sequences" in few and "18 of 63" in long and "29" in long


@pytest.mark.parametrize(
    ("template", "answers"),
    [
        ("qwen3", "Ho<|im_end|>\n<think>\n\n</think>\n\n3 é<|im_end|>\n"),
        ("olmo3_instruct", "Ho<|im_end|>\n3 é</s>"),
        ("phi3", "Ho<|end|>\n3 é<|end|>\n</s>"),
    ],
)
def test_answers_are_found_if_the_last_turn_is_special(template: str, answers: str) -> None:
    use_template(template)
    assert text_of(make([ALPACA]), of_answers=True) == answers


@pytest.mark.parametrize("written", [" | tojson", "", " + ''"])
@pytest.mark.parametrize("arguments", [{"pier": None}, '{"pier": null}'])
def test_arguments_are_json_with_any_template(written: str, arguments: object) -> None:
    Path("base/chat_template.jinja").write_text(TEMPLATE.replace(" | tojson", written))
    task = make([{"messages": calling(arguments)}])
    assert text_of(task, of_answers=True) == '{"pier": null}<|im_end|>At 7.<|im_end|>'


def test_typed_parts_are_text_reasoning_and_calls() -> None:
    use_template("qwen3")
    parts = {"reasoning": "Hm", "text": "So", "tool_call": SHAREGPT[1]["value"]}
    typed = said("Hi", "Ho", "When?", "")
    typed[1]["loss_weight"] = 0.0
    typed[3]["content"] = [{"type": kind, "value": value} for kind, value in parts.items()]
    assert text_of(make([{"messages": typed}]), of_answers=True) == (
        f"<think>\nHm\n</think>\n\nSo\n<tool_call>\n{parts['tool_call']}\n</tool_call><|im_end|>\n"
    )


def test_tables_have_the_tokens_of_json(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [{"id": 1, "messages": calling(arguments)} for arguments in ({"a": 1}, {"b": "c"})]
    parquet.write_table(pyarrow.Table.from_pylist(rows), "a.parquet")
    assert text_of(make([], data="a.parquet")) == text_of(make(rows))
    assert capsys.readouterr().err.count("not read: 'id'") == 2
    with Path("a.csv").open("w", encoding="utf-8") as file:
        row = ALPACA | {"history": json.dumps(ALPACA["history"])}
        csv.writer(file, delimiter=";").writerows([map(str.title, row), row.values()])
    assert text_of(make([], data="a.csv")) == text_of(make([ALPACA]))


def test_what_is_not_trained_on_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    messages = said("Hi", "Ho", "So?", "Yes")
    messages[1] |= {"weight": 0, "reasoning_content": "Hm"}
    rows = [{"messages": messages, "images": []}, {"messages": said("Hi"), "source": "a"}]
    for _ in ("computed", "cached"):
        assert text_of(make(rows), of_answers=True) == "Yes<|im_end|>"
        told = capsys.readouterr().err
        for fact in ("'images', 'source'", "no answer: 1", "'reasoning_content'", "a part: 1"):
            assert fact in told


def test_settings_choose_among_columns() -> None:
    both = [ALPACA | {"text": "All"}]
    assert text_of(make(both)) == "<s>All</s>"
    assert text_of(make(both, answers_only=True)) == text_of(make([ALPACA], answers_only=False))
    assert "Ho" in text_of(make([{"chosen": TURNS, "rejected": said("a", "b")}], column="chosen"))
    with pytest.raises(ConfigError, match="answers_only would be ignored"):
        make([{"text": "All"}], answers_only=True).eval_batches()


@pytest.mark.parametrize(
    ("row", "facts"),
    [
        ({"conversations": SHAREGPT[:1], "chosen": "a", "rejected": "b"}, "preference.*TRL"),
        ({"prompt": "a", "chosen": "b", "rejected": "c"}, "preference.*TRL.*GossamerCallback"),
        ({"instruction": "a", "output": ["b", "c"]}, "preference.*TRL"),
        ({"messages": TURNS, "label": False}, "'label'.*KTO.*TRL"),
        ({"prompt": "a", "completion": "b", "label": True}, "KTO.*TRL"),
        ({"prompt": "a"}, "prompts alone.*TRL"),
        ({"messages": said("a")}, "prompts alone.*TRL"),
        ({"prompt": said("a"), "solution": "4"}, "reward.*TRL"),
        ({"messages": TURNS, "audios": ["a.wav"]}, "'audios'.*multimodal.*TRL"),
        ({"messages": [{"role": "user", "content": [{"type": "image"}]}]}, "multimodal.*TRL"),
        ({"messages": [one | {"weight": 0.5} for one in TURNS]}, "weight 0.5"),
        (WITH_TOOLS, "leaves out the tools"),
        ({"messages": calling("{pier")}, "arguments.*JSON"),
        (ALPACA | {"history": ["a"]}, "history"),
    ],
)
def test_data_that_would_be_misread_are_refused(row: dict[str, Any], facts: str) -> None:
    parquet.write_table(pyarrow.Table.from_pylist([row]), "a.parquet")
    for data in ("rows.jsonl", "a.parquet"):
        with pytest.raises(ConfigError, match=facts):
            make([row], data=data).read()


def test_each_text_and_prompt_has_one_start_token() -> None:
    long = "so long " * 20_000
    task = make([{"text": text} for text in (long, "", "<s>b", "c")])
    assert text_of(task) == f"<s>{long}</s><s>b</s><s>c</s>"
    assert task.writer(task.build()).vocabulary.encode("c") == task.read()[-3:-1].tolist()


# --------------------------------------------------------------------------------- stored runs
