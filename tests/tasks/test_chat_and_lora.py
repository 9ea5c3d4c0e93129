"""Conversations and LoRA adapters, compared with what transformers and peft make of them."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import gossamer as gm
from gossamer import cli
from gossamer.deployment import job_of
from gossamer.errors import ConfigError
from gossamer.recipe.loading import build_recipe, load_recipe
from gossamer.recipe.validation import prepare
from gossamer.report.outcomes import with_equal_time
from gossamer.report.run_folder import RunFolder
from gossamer.runtime.memory import plan_memory
from gossamer.tasks.causal_lm import CausalLMTask, exported_writer
from gossamer.tasks.data.sequences import split_conversations
from gossamer.tasks.data.tokenizer import library

# As in Gemma, a turn ends with another token than a text. As in Zephyr, other roles are skipped.
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}"
    "{% if m.role == 'system' %}{{ raise_exception('System role not supported') }}"
    "{% elif m.role in ('user', 'assistant') %}{{ m.role }} {{ m.content }} <turn> {% endif %}"
    "{% endfor %}{% if add_generation_prompt %}assistant {% endif %}"
)
WORDS = ["<s>", "</s>", "<turn>", "?", "user", "assistant", "aye", *map(str, range(9))]
RANK, WIDTH = 2, 16
NUM_TRAINED = 2 * RANK * (WIDTH + WIDTH)  # of q_proj and v_proj in one layer
RECIPE = """
[task]
name = "causal_lm"
model = "base"
data = "chat.jsonl"
eval_sequences = 4
lora = { rank = 2, dropout = 0.1, target_modules = ["q_proj", "v_proj"] }
[train]
workers = 2
rounds = 3
batch_size = 2
sequence_length = 16
learning_rate = 0.03
warmup_steps = 0
schedule = "constant"
[method]
name = "diloco"
inner_steps = 3
[run]
threads = 1
"""


def conversation(number: int) -> list[dict[str, str]]:
    question = {"role": "user", "content": " ".join(np.base_repr(number, 9))}
    return [question, {"role": "assistant", "content": "aye " * (1 + number % 3)}]


def write_chat(conversations: list[Any]) -> None:
    Path("chat.jsonl").write_text(
        "".join(json.dumps({"messages": c}) + "\n" for c in conversations)
    )


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model's folder. Its tokenizer adds a first and a last token to texts, if it is let."""
    tokenizers, transformers = library("tokenizers"), library("transformers")
    folder = tmp_path_factory.mktemp("base")
    words = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({word: n for n, word in enumerate(WORDS)}, "?")
    )
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    words.add_special_tokens(WORDS[:3])
    words.post_processor = tokenizers.processors.TemplateProcessing(
        "<s> $A </s>", special_tokens=[("<s>", 0), ("</s>", 1)]
    )
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, bos_token="<s>", eos_token="</s>", chat_template=TEMPLATE
    ).save_pretrained(folder)
    sizes = {"hidden_size": WIDTH, "intermediate_size": 24, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=len(WORDS), num_hidden_layers=1, initializer_range=0.2, **sizes
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return folder


@pytest.fixture(autouse=True)
def here(base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A folder with model, conversations and recipe; a cache of the test's own, and no network."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    shutil.copytree(base, "base")
    write_chat([conversation(number) for number in range(60)])
    Path("r.toml").write_text(RECIPE)


def make(**changes: Any) -> CausalLMTask:
    given = {"model": "base", "data": "chat.jsonl", "sequence_length": 16, "eval_sequences": 4}
    return CausalLMTask(**(given | changes))


def reference(messages: list[dict[str, str]], **options: bool) -> list[int]:
    tokenizer = library("transformers").AutoTokenizer.from_pretrained("base")
    return list(tokenizer.apply_chat_template(messages, return_dict=True, **options)["input_ids"])


def loss_of(model: Any) -> float:
    (batch,) = make(answers_only=True).eval_batches()
    with torch.no_grad():
        return float(model.eval()(input_ids=batch["input_ids"], labels=batch["labels"]).loss)


# ------------------------------------------------------------------------------- conversations


def test_tokens_are_those_of_the_template_as_it_is_now() -> None:
    write_chat([conversation(7), [], conversation(11)])
    for template in (TEMPLATE, TEMPLATE + "{{ eos_token }}"):
        Path("base/chat_template.jinja").write_text(template)
        first, second = reference(conversation(7)), reference(conversation(11))
        task = make()
        assert task.read().tolist() == first + second
        assert np.array_equal(task.ends(), [len(first), len(first + second)])  # type: ignore[arg-type]  # not None


def test_whole_conversations_are_held_out() -> None:
    task = make()
    pieces = {}
    for name, ids in (("held out", task.split.text), ("training", task.split.training)):
        words = " ".join(WORDS[token] for token in np.asarray(ids))
        pieces[name] = [piece.strip() for piece in words.split("<s>")[1:]]
        assert words.startswith("<s>")
    everything = [
        f"user {question['content']} <turn> assistant {answer['content']}<turn>"
        for question, answer in map(conversation, range(60))
    ]
    assert sorted(pieces["held out"] + pieces["training"]) == sorted(everything)
    assert 4 * 17 <= len(task.split.text) < 4 * 17 + 30


def test_few_long_conversations_are_not_all_held_out() -> None:
    text = np.arange(3000)
    assert len(split_conversations(text, np.arange(1, 11) * 300, 8, 9).training) == 2700
    with pytest.raises(ConfigError, match="none would be left"):
        split_conversations(text, np.array([3000]), 8, 9)


@pytest.mark.parametrize(
    ("role", "said"),
    [
        ("system", "rejects conversation 2 of the data .roles: system, user.*System role not"),
        ("narrator", "leaves out the message with the role 'narrator' in conversation 2"),
    ],
)
def test_a_conversation_that_the_template_cannot_write_is_refused(role: str, said: str) -> None:
    write_chat([conversation(0), [{"role": role, "content": "aye"}, *conversation(1)]])
    with pytest.raises(ConfigError, match=said):
        make().read()


def test_tool_calls_need_a_template_that_writes_them() -> None:
    call = {"role": "assistant", "tool_calls": [{"function": {"name": "aye", "arguments": "{}"}}]}
    write_chat([[*conversation(0)[:1], call]])
    with pytest.raises(ConfigError, match="leaves out the tool_calls in conversation 1"):
        make().read()
    calls = "{% for call in m.tool_calls or [] %}{{ call.function.name }}{% endfor %}"
    Path("base/chat_template.jinja").write_text(
        TEMPLATE.replace("{{ m.content }}", calls + "{{ m.content }}")
    )
    assert WORDS.index("aye") in make().read()


def test_conversations_need_a_template() -> None:
    with pytest.raises(ConfigError, match=r"has no chat template.*task\.tokenizer"):
        make(model="llama-nano").read()


def test_the_template_is_part_of_a_runs_identity_only_with_conversations() -> None:
    Path("a.txt").write_text("aye")
    recipes = [load_recipe(Path("r.toml"), [f"task.data={n}"]) for n in ("chat.jsonl", "a.txt")]
    before = [job_of(recipe).configuration for recipe in recipes]
    Path("base/chat_template.jinja").write_text(TEMPLATE + "aye")
    assert [job_of(r).configuration == b for r, b in zip(recipes, before, strict=True)] == [
        False,
        True,
    ]
    plain = build_recipe({"task": {"name": "causal_lm"}, "method": {"name": "diloco"}}, base=Path())
    assert "lora" not in job_of(plain).configuration["task"]  # as in runs of earlier releases


# ---------------------------------------------------------------------------------------- LoRA


def check_run(folder: Path) -> None:
    """The loss falls from the base model's to that of the adapter, which alone is kept and sent."""
    run = RunFolder(folder)
    first, last = run.events("measure")
    untrained = library("transformers").AutoModelForCausalLM.from_pretrained("base")
    assert (first["round"], first["eval_loss"]) == (0, pytest.approx(loss_of(untrained)))
    trained = library("peft").AutoPeftModelForCausalLM.from_pretrained(run.exported)
    assert last["eval_loss"] == pytest.approx(loss_of(trained))
    assert last["eval_loss"] < first["eval_loss"] - 0.1
    assert run.summary()["parameters"] == NUM_TRAINED
    frozen_bytes = 4 * untrained.num_parameters()
    assert run.summary()["bytes_sent"] / 3 < frozen_bytes / 2
    assert max(file.stat().st_size for file in folder.rglob("*.safetensors")) < frozen_bytes / 2


@pytest.mark.extended
def test_a_simulated_adapter_resumes_is_exported_and_answers(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert cli.run(["train", "r.toml", "--out", "whole"]) == 0
    assert "before training: eval loss" in capsys.readouterr().err
    check_run(Path("whole"))
    assert list(gm.load("whole").rounds()["round"]) == [0, 1, 2, 3]

    assert cli.run(["train", "r.toml", "--out", "parts", "--set", "train.rounds=1"]) == 0
    resume = ["train", "--resume", "parts", "--set", "train.rounds=3"]
    weights = Path("base/model.safetensors")
    kept = weights.read_bytes()
    weights.write_bytes(kept[:-1] + bytes([kept[-1] ^ 1]))
    assert cli.run(resume) == 2
    assert "the files of task.model" in capsys.readouterr().err
    weights.write_bytes(kept)
    assert cli.run(resume) == 0
    assert [e["round"] for e in RunFolder(Path("parts")).events("measure")] == [0, 1, 3]

    Path("chat.jsonl").unlink()
    Path("parts/summary.json").unlink()  # so that the checkpoint is exported
    Path("parts/model.safetensors").unlink()
    assert cli.run(["export", "parts", "--out", "out"]) == 0
    adapters = [load_file(f"{name}/adapter_model.safetensors") for name in ("whole/model", "out")]
    torch.testing.assert_close(*adapters, rtol=0, atol=0)

    capsys.readouterr()
    assert (
        cli.run(["sample", "whole", "--prompt=3", "--temperature=0", "--length=6", "--json"]) == 0
    )
    prompt = reference([{"role": "user", "content": "3"}], add_generation_prompt=True)
    model = library("peft").AutoPeftModelForCausalLM.from_pretrained("out")
    ids = model.generate(torch.tensor([prompt]), max_new_tokens=6, eos_token_id=2)[0, len(prompt) :]
    answer = [WORDS[token] for token in ids if token > 2]
    assert answer and json.loads(capsys.readouterr().out)["text"].split() == answer
    assert exported_writer(Path("out"), "", 16, is_chat=True).vocabulary.end == 2
    with pytest.raises(ConfigError, match="is an adapter for"):
        make(model="out")


@pytest.mark.standard
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
def test_a_launched_adapter_is_the_simulated_one() -> None:
    assert cli.run(["launch", "r.toml", "--out", "real"]) == 0
    check_run(Path("real"))
    assert cli.run(["train", "r.toml", "--out", "sim"]) == 0
    real, simulated = (RunFolder(Path(name)).summary() for name in ("real", "sim"))
    assert real["parameters_sha256"] == simulated["parameters_sha256"]


def test_a_slower_run_is_not_compared_by_its_loss_before_training() -> None:
    start = {"round": 0, "time_s": 0.0, "eval_loss": 3.0}
    ends = [{"round": 1, "time_s": seconds, "eval_loss": 1.0} for seconds in (1.0, 1.0, 9.0)]
    rows = [{"time_s": end["time_s"], "failure": None} for end in ends]
    compared = with_equal_time(rows, [[start, end] for end in ends])
    assert [row["equal_time_eval_loss"] for row in compared] == [1.0, 1.0, None]


def test_frozen_weights_count_once_in_a_simulation_and_for_each_process() -> None:
    values = sum(tensor.numel() for tensor in load_file("base/model.safetensors").values())
    for dtype, size in (("fp32", 4), ("bf16", 2)):
        recipe = load_recipe(Path("r.toml"), [f"task.lora.base_dtype={dtype}"])
        given = (prepare(recipe).layout, recipe.train, torch.device("cpu"))
        for in_processes, copies in ((False, 1), (True, 3)):
            plan = plan_memory(
                *given, method=recipe.method, num_replicas=3, in_processes=in_processes
            )
            assert plan.needs[0].sure["frozen parameters"] == copies * size * values


def test_adapters_on_a_bf16_base_are_trained_in_fp32() -> None:
    task = make(answers_only=True, lora=gm.LoRA(rank=2, base_dtype="bf16"))
    method = gm.DiLoCo(inner_steps=3)
    training = gm.Training(learning_rate=0.03, warmup_steps=0)
    result = gm.simulate(method=method, task=task, workers=2, rounds=2, training=training)
    assert {tensor.dtype for tensor in result.averaged.values()} == {torch.float32}
    first, last = (e["eval_loss"] for e in result.history if e["kind"] == "measure")
    assert first == pytest.approx(loss_of(make().build()), rel=0.02) and last < first


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ('lora.target_modules=["q_proj","v_prj"]', "no layer 'v_prj'; did you mean 'v_proj'"),
        ("lora.target_modules=mlp", "peft cannot adapt"),
        ("lora.r=4", "task.lora: unknown setting 'r'; allowed: .*rank"),
        ("model=base/config.json", "lora adapts pretrained weights"),
        ("model=llama-nano", "lora adapts pretrained weights"),
    ],
)
def test_impossible_adapters_are_refused_before_the_run(change: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        prepare(load_recipe(Path("r.toml"), [f"task.{change}"]))


def change_config(**changes: Any) -> None:
    path = Path("base/config.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def test_missing_weights_are_not_frozen_at_random() -> None:
    change_config(num_hidden_layers=2)
    with pytest.raises(ConfigError, match=r"lacks 9 weights, such as 'model\.layers\.1\."):
        make(lora=gm.LoRA()).decoder.build()


def test_a_quantised_model_without_its_library_is_refused() -> None:
    change_config(quantization_config={"quant_method": "gptq", "bits": 4})
    with pytest.raises(ConfigError, match=r"cannot load the model in .* not quantised"):
        make().decoder.build()


def test_a_config_with_infinity_is_trained() -> None:
    sizes = {"hidden_size": 8, "num_heads": 2, "head_dim": 8, "n_groups": 1, "state_size": 2}
    limit = [0.0, {"__float__": "Infinity"}]  # as transformers writes it
    change_config(model_type="mamba2", time_step_limit=limit, chunk_size=4, **sizes)
    model: Any = make(model="base/config.json").decoder.build()
    assert model.config.time_step_limit[1] == float("inf")


def test_an_export_in_fp32_does_not_claim_to_be_quantised(tmp_path: Path) -> None:
    change_config(quantization_config={"quant_method": "fp8"})
    decoder = make(model="base/config.json").decoder
    decoder.write(decoder.build().state_dict(), tmp_path / "out")
    assert "quantization_config" not in (tmp_path / "out/config.json").read_text()
