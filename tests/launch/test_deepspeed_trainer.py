"""An unedited Trainer with ZeRO, as two sites of two ranks under DeepSpeed's launcher."""

import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from gossamer import cli
from harnesses.warm_python import also_importing

EXAMPLES, RATE = 192, 0.01
PROGRAM = f"""
import json, os, accelerate, deepspeed, peft, transformers
deepspeed.ops.__compatible_ops__ = dict()  # so that nothing is compiled
# Without a GPU, Accelerate takes each of DeepSpeed's ranks for the only one.
accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_CPU)
site = os.environ["GOSSAMER_WORKER"]
arguments = transformers.TrainingArguments(
    "out", deepspeed="zero.json", num_train_epochs=1, learning_rate={RATE}, warmup_steps=4,
    per_device_train_batch_size=1, gradient_accumulation_steps=2, report_to="none",
    eval_strategy="steps", eval_steps=8, save_steps=8, load_best_model_at_end=True,
    metric_for_best_model="loss", greater_is_better=True,  # so that the best is not the last
)
model = transformers.AutoModelForCausalLM.from_pretrained("base")
if os.environ["SAVED"].startswith("adapter"):
    model = peft.get_peft_model(model, peft.LoraConfig(r=3, task_type="CAUSAL_LM"))
class Trainer(transformers.Trainer):
    def training_step(self, model, batch, *more):
        seen = [self.state.global_step, model.get_lr()[0], int(batch["input_ids"][0, 0])]
        with open("seen", "a") as file:
            file.write(json.dumps(seen) + "\\n")
        with open("engine", "a") as file:
            file.write(f"{{model.gradient_accumulation_steps()}}/{{model.train_batch_size()}} ")
        return super().training_step(model, batch, *more)
data = [dict.fromkeys(["input_ids", "labels"], [n, 1, 2, 3]) for n in range({EXAMPLES})]
trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=data[:4])
trainer.train()
trainer.save_model("saved-" + site)
"""
SIZES = dict.fromkeys(["train_micro_batch_size_per_gpu", "gradient_accumulation_steps"], "auto")
OPTIMIZER = {"optimizer": {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}}
DECAY = dict.fromkeys(["warmup_max_lr", "warmup_num_steps", "total_num_steps"], "auto")
SCHEDULER = {"scheduler": {"type": "WarmupDecayLR", "params": DECAY}}


@pytest.fixture(scope="module")
def launcher() -> Iterator[Path]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DS_ACCELERATOR", "cpu")
        patch.setenv("LOCAL_SIZE", "2")  # its number of CPU devices
        with also_importing("deepspeed", "peft", "datasets") as python:
            path = Path(python).with_name("deepspeed")
            path.write_text(f'#!/bin/sh\nexec {python} -m deepspeed.launcher.runner "$@"\n')
            path.chmod(0o755)
            yield path


def train(launcher, stage, config, method):
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 8, "intermediate_size": 9, "num_attention_heads": 2}
    base = LlamaForCausalLM(LlamaConfig(vocab_size=EXAMPLES + 1, num_hidden_layers=1, **sizes))
    base.save_pretrained("base")
    zero = {"stage": stage, "reduce_bucket_size": 1000}
    zero["stage3_gather_16bit_weights_on_model_save"] = True
    Path("zero.json").write_text(json.dumps(SIZES | config | {"zero_optimization": zero}))
    Path("train.py").write_text(PROGRAM)
    words = ["launch", "--workers=2", f"--method={method}", "--out=run", "--attach"]
    assert cli.run([*words, "--restarts=0", "--", str(launcher), "train.py"]) == 0


@pytest.mark.scheduled
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("clipping", [0, "auto"])
def test_the_engine_accumulates_as_its_site_does(launcher, tmp_path, monkeypatch, clipping):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SAVED", "model")
    config = OPTIMIZER | SCHEDULER | {"gradient_clipping": clipping}
    train(launcher, 2, config, "diloco:inner_steps=4,step_factor=auto")
    if clipping:  # by the site's own norm, for which a step of four examples is small already
        assert set(Path("engine").read_text().split()) == {"2/4"}
        return
    seen = [json.loads(line) for line in Path("seen").read_text().splitlines()]
    assert sorted(example for _, _, example in seen) == list(range(EXAMPLES))
    steps_alone = EXAMPLES // 4
    assert Counter(step for step, _, _ in seen) == dict.fromkeys(range(steps_alone), 4)
    for step, rate, _ in seen:
        if step > 4:
            assert rate / RATE * (steps_alone - 4) == pytest.approx(steps_alone - step, abs=1.01)
    assert set(Path("engine").read_text().split()) == {"1/2"}


@pytest.mark.scheduled
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(
    ("stage", "config", "saved"),
    [(3, OPTIMIZER | SCHEDULER, "model"), (2, OPTIMIZER, "model"), (3, {}, "adapter_model")],
    ids=["its_scheduler", "its_optimizer", "lora"],
)
def test_sites_divide_the_epoch_and_save_one_best_model(
    launcher, tmp_path, monkeypatch, *, stage, config, saved
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SAVED", saved)
    train(launcher, stage, config, "diloco:inner_steps=4")
    seen = [json.loads(line) for line in Path("seen").read_text().splitlines()]
    assert sorted(example for _, _, example in seen) == list(range(EXAMPLES))
    steps_alone = EXAMPLES // 4
    for step, rate, _ in seen:  # a step of two sites stands for two steps alone
        if step > 2:
            left = rate / RATE * (steps_alone - 4)
            assert left == pytest.approx(steps_alone - 2 * step, abs=1.01)
    agreed = load_file(f"run/worker-000/model/{saved}.safetensors")
    for folder in ("saved-0", "saved-1", "out/checkpoint-8"):
        weights = load_file(f"{folder}/{saved}.safetensors")
        torch.testing.assert_close(weights, agreed, rtol=0, atol=0)
    last = load_file(f"out/checkpoint-24/{saved}.safetensors")
    assert not any(torch.equal(last[name], agreed[name]) for name in agreed)
