"""After its loop, a program changes the run's model only with `run.keep_model()`."""

import copy
import gc
import pickle
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from test_several_models import (
    BOTH,
    DILOCO,
    at_two_sites,
    coordinator_and_syncers,
    descend,
    layer,
    saved,
)
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.model.results import read_summary
from gossamer.core.files.run_files import REVISED_ELSEWHERE
from gossamer.errors import ConfigError
from gossamer.report.exporting import export_run

Exits = list[Callable[[bool], None]]
State = dict[str, Tensor]


@pytest.fixture(autouse=True)
def exits(monkeypatch: pytest.MonkeyPatch) -> Exits:
    """Collect what the interpreter would call at its exit."""
    calls: Exits = []
    monkeypatch.setattr("gossamer.program.ending.after_loop.call_at_exit", calls.append)
    return calls


def end(exits: Exits, *, is_well: bool = True) -> None:
    while exits:
        exits.pop()(is_well)


def network() -> nn.Module:
    return nn.Sequential(layer(0), nn.BatchNorm1d(3), layer(1).requires_grad_(False))


def train(model: Any, folder: Path, inputs: Tensor | None = None) -> tuple[State, State]:
    """Train alone, and return the states after the second step and after the last."""
    _, states = run_alone(model, folder, inputs)
    return states[1], states[-1]


def run_alone(model: Any, folder: Path, inputs: Tensor | None = None) -> tuple[Any, list[State]]:
    optimizer = torch.optim.SGD([own for own in model.parameters() if own.requires_grad], 0.1)
    run, states = gm.join(model=model, optimizer=optimizer, folder=folder), []
    for _ in run.steps(4):
        output = model(torch.eye(3) if inputs is None else inputs)
        descend(optimizer, getattr(output, "logits", output) - 1)
        run.step(1.0)
        states.append(copy.deepcopy(model.state_dict()))
    return run, states


def are_equal(one: State, other: State) -> bool:
    return one.keys() == other.keys() and all(
        one[name].dtype == other[name].dtype and one[name].equal(other[name]) for name in one
    )


def set_data(model: nn.Module, values: Callable[[Tensor], Tensor]) -> None:
    for weight in model.parameters():
        weight.requires_grad_(False).data = values(weight.data)


def quantise(model: nn.Module) -> None:
    torch.ao.quantization.quantize_dynamic(model, {nn.Linear}, inplace=True)


def saliency(model: nn.Module) -> None:
    for _ in range(5):
        model.eval()(torch.eye(3)).sum().backward()


def calibrate(model: nn.Module) -> None:
    temperature = nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([temperature], 0.1)
    for _ in range(5):
        descend(optimizer, model.eval()(torch.eye(3)) / temperature)


HARMLESS: dict[str, Callable[[nn.Module], object]] = {
    "nothing": lambda _: None,
    "cast": lambda model: model.half(),
    "cast and back": lambda model: model.bfloat16().float(),
    "float8": lambda model: model.to(torch.float8_e4m3fn),
    "meta": lambda model: model.to("meta"),
    "emptied": lambda model: set_data(model, lambda own: own.new_empty(0)),
    "int8": lambda model: set_data(model, lambda own: (own * 100).to(torch.int8)),
    "quantised": quantise,
    "saliency": saliency,
    "calibrated": calibrate,
}


@pytest.mark.filterwarnings("ignore:.*quantiz")
@pytest.mark.parametrize("ending", ["nothing", "loads", "keeps"])
@pytest.mark.parametrize("then", HARMLESS)
def test_a_loaded_state_is_the_model_only_if_it_is_kept(
    then: str, ending: str, tmp_path: Path, exits: Exits, notices: Any
) -> None:
    model = network()
    run, (_, best, _, last) = run_alone(model, tmp_path)
    if ending != "nothing":
        model.load_state_dict(best)
    HARMLESS[then](model)
    if ending == "keeps":
        run.keep_model()
    end(exits)
    assert are_equal(saved(tmp_path / "worker-000/model"), best if ending == "keeps" else last)
    assert ("model_revised" in notices.codes) is (ending == "keeps")
    assert notices.problems == notices.texts("changes_not_saved")
    assert len(notices.problems) == (ending == "loads")
    if ending == "keeps":
        assert are_equal(saved(tmp_path / "worker-000/last_merge"), last)


@pytest.mark.parametrize("name", ["0.weight", "1.running_mean"])
def test_a_change_of_one_value_is_reported(
    name: str, tmp_path: Path, exits: Exits, notices: Any
) -> None:
    model = nn.Sequential(nn.Linear(3, 100), nn.BatchNorm1d(100))
    _, last = train(model, tmp_path)
    model.state_dict()[name].view(-1)[1] = 7
    end(exits)
    assert are_equal(saved(tmp_path / "worker-000/model"), last)
    (warning,) = notices.problems
    assert "run.keep_model()" in warning


def test_buffers_of_any_type_are_compared(tmp_path: Path, exits: Exits, notices: Any) -> None:
    model = layer(0)
    for dtype in (torch.float8_e4m3fn, torch.complex64, torch.bool, torch.uint16):
        model.register_buffer(str(dtype).replace(".", "_"), torch.ones(2, dtype=dtype))
    train(model, tmp_path)
    end(exits)
    assert not notices.problems


def test_an_adapter_that_is_merged_by_hand_keeps_its_training(tmp_path: Path) -> None:
    model = nn.Sequential(layer(0), layer(1).requires_grad_(False))
    run, _ = run_alone(model, tmp_path)
    model[1].weight.data += model[0].weight.data
    model[0].weight.data.zero_()
    run.keep_model()
    assert are_equal(saved(tmp_path / "worker-000/model"), model.state_dict())


@pytest.mark.parametrize("case", ["failure", "second run"])
def test_changes_go_unmentioned_after_a_failure_or_in_a_later_run(
    case: str, tmp_path: Path, exits: Exits, notices: Any
) -> None:
    model = network()
    best, last = train(model, tmp_path)
    model.load_state_dict(best)
    if case == "second run":
        train(model, tmp_path / "other")
    end(exits, is_well=case != "failure")
    assert are_equal(saved(tmp_path / "worker-000/model"), last) and not notices.problems


def fold(model: Any) -> None:
    fused = nn.utils.fuse_linear_bn_eval(model[0].eval(), model[1].eval())
    model[0].load_state_dict(fused.state_dict())
    model[1] = nn.Identity()


def fold_and_remove(model: Any) -> None:
    fold(model)
    del model[1]


def step_all(model: nn.Module) -> None:
    descend(torch.optim.SGD(model.requires_grad_().parameters(), 0.1), model(torch.eye(3)))


def step_by_hand(model: Any) -> None:
    for _ in range(4):
        (gradient,) = torch.autograd.grad(model(torch.eye(3)).sum(), model[1].bias)
        model[1].bias.data -= 0.1 * gradient


def narrow(model: Any) -> None:
    model[1].bias.data += 1
    set_data(model[2], lambda values: values[:2].clone())


CHANGES: dict[str, Callable[[Any], object]] = {
    "folded": fold,
    "folded and removed": fold_and_remove,
    "narrowed": narrow,
    "one more step": step_all,
    "steps by hand": step_by_hand,
    "first weights": lambda model: model.load_state_dict(network().state_dict()),
}


@pytest.mark.parametrize("then", CHANGES)
def test_other_changes_leave_the_last_merge_with_a_warning(
    then: str, tmp_path: Path, exits: Exits, notices: Any
) -> None:
    model = network()
    _, last = train(model, tmp_path)
    CHANGES[then](model)
    end(exits)
    assert are_equal(saved(tmp_path / "worker-000/model"), last)
    (warning,) = notices.problems
    assert "run.keep_model()" in warning


@pytest.mark.parametrize("then", CHANGES)
def test_keep_model_saves_the_model_as_it_is_at_the_last_call(
    then: str, tmp_path: Path, exits: Exits, notices: Any
) -> None:
    model = network()
    run, states = run_alone(model, tmp_path)
    model.load_state_dict(states[1])
    run.keep_model()
    assert are_equal(saved(tmp_path / "worker-000/model"), states[1])
    CHANGES[then](model)
    kept = copy.deepcopy(model.state_dict())
    run.keep_model()
    model[0].bias.data += 1
    end(exits)
    assert are_equal(saved(tmp_path / "worker-000/model"), kept) and not notices.problems
    assert are_equal(saved(tmp_path / "worker-000/last_merge"), states[-1])


def test_keep_model_saves_one_changed_value_of_a_layer_that_was_unfrozen(tmp_path: Path) -> None:
    model = nn.Sequential(layer(0), nn.Linear(3, 5000).requires_grad_(False))
    run, _ = run_alone(model, tmp_path)
    model[1].requires_grad_(True).weight.data[0, 1] += 1
    run.keep_model()
    assert are_equal(saved(tmp_path / "worker-000/model"), model.state_dict())


def test_keep_model_refuses_an_unfinished_or_broken_model(tmp_path: Path) -> None:
    model = layer(0)
    run = gm.join(model=model, folder=tmp_path)
    for _ in run.steps(1):
        with pytest.raises(ConfigError, match="the run is not over"):
            run.keep_model()
        run.step(1.0)
    model.bias.data[0] = torch.nan
    with pytest.raises(ConfigError, match="'bias' is not finite"):
        run.keep_model()
    assert are_equal(saved(tmp_path / "worker-000/model"), layer(0).state_dict())


def test_the_watch_neither_holds_a_model_nor_enters_its_copies(
    tmp_path: Path, exits: Exits, notices: Any
) -> None:
    model = network()
    model[0].owners = [model]
    train(model, tmp_path)
    assert b"gossamer." not in pickle.dumps(model)
    fold(model)
    weight = weakref.ref(model[0].weight)
    del model
    gc.collect()
    assert weight() is None
    end(exits)
    assert notices.problems == notices.texts("changes_not_saved") != []


def test_several_models_and_their_ema_keep_their_folders(tmp_path: Path) -> None:
    models, ema = {"actor": layer(0), "critic": layer(1)}, layer(2)
    run = gm.join(model=models, ema=ema, folder=tmp_path)
    for _ in run.steps(2):
        run.step(1.0)
    models["actor"].load_state_dict(ema.state_dict())
    run.keep_model()
    for name, expected in {"actor": ema, "critic": layer(1), "ema_weights": ema}.items():
        assert are_equal(saved(tmp_path / "worker-000/model" / name), expected.state_dict())


@pytest.mark.extended
@pytest.mark.parametrize("has_adapter", [False, True])
def test_from_pretrained_loads_the_best_state(has_adapter: bool, tmp_path: Path) -> None:
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "vocab_size": 16}
    config = transformers.LlamaConfig(num_hidden_layers=1, tie_word_embeddings=True, **sizes)
    base, tokens = transformers.LlamaForCausalLM(config), torch.arange(6)[None]
    model = copy.deepcopy(base)
    if has_adapter:
        adapter = peft.LoraConfig(r=2, target_modules=["v_proj"], modules_to_save=["mlp"])
        model = peft.get_peft_model(model, adapter)
    run, states = run_alone(model, tmp_path, tokens)
    model.load_state_dict(states[1])
    expected = model(tokens).logits
    model = model.merge_and_unload() if has_adapter else model
    model.half()
    run.keep_model()
    folder = tmp_path / "worker-000/model"
    if has_adapter:
        loaded = peft.PeftModel.from_pretrained(base, folder)
    else:
        loaded = transformers.AutoModelForCausalLM.from_pretrained(folder)
    assert torch.equal(loaded(tokens).logits, expected)


def best_of_site(
    join: Callable[..., Any], worker: int, dtype: torch.dtype, *, seed: int | None = 5
) -> tuple[Any, State]:
    """Train, and then keep the weights of `seed`, if there is one."""
    model = layer(0).to(dtype)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with join(model=model, optimizer=optimizer) as run:
        while not run.over:
            descend(optimizer, model.weight - worker)
            run.step(1.0)
        last = copy.deepcopy(model.state_dict())
        if seed is not None:
            model.load_state_dict(layer(seed + worker).state_dict())
            run.keep_model()
    return model, last


@pytest.mark.extended
@BOTH
def test_exports_and_load_give_the_first_sites_weights(
    method: gm.Method, tmp_path: Path, exits: Exits, notices: Any
) -> None:
    run = tmp_path / "run"
    run.mkdir()
    (first, last), _ = at_two_sites(
        run, method, lambda *given: best_of_site(*given, torch.bfloat16)
    )
    end(exits)
    selection = export_run(run, tmp_path / "newest").selection
    assert "after its loop" in selection.used_line() and not selection.left_out
    assert are_equal(saved(tmp_path / "newest"), first.state_dict())
    for record in gm.load(run):
        assert are_equal(record.folder.averaged_model(), first.state_dict())
    export_run(run, tmp_path / "merged", which=selection.rounds)
    assert are_equal(saved(tmp_path / "merged"), last)
    assert "worker 0" in notices.texts("changes_not_saved")[0]
    marks = [REVISED_ELSEWHERE in read_summary(own) for own in sorted(run.glob("worker-*"))]
    assert marks == [False, True]


@pytest.mark.extended
def test_a_finished_run_keeps_its_model_until_it_trains_on(tmp_path: Path, exits: Exits) -> None:
    def program(join: Callable[..., Any], worker: int, changes: bool) -> State:
        return best_of_site(join, worker, torch.float32, seed=9 if changes else None)[1]

    def start(program: Callable[..., Any], rounds: int) -> Any:
        for path in tmp_path.glob("run.sqlite*"):  # or the coordinator would end at once
            path.unlink()
        first, _ = at_two_sites(tmp_path, DILOCO, program, rounds)
        end(exits)
        return first

    own = tmp_path / "worker-000"
    start(lambda *given: best_of_site(*given, torch.float32), rounds=2)
    start(lambda *given: program(*given, changes=True), rounds=2)
    assert are_equal(saved(own / "model"), layer(5).state_dict())
    last = start(lambda *given: program(*given, changes=False), rounds=3)
    assert are_equal(saved(own / "model"), last) and not (own / "last_merge").exists()


def test_an_earlier_run_does_not_replace_the_model_of_a_later_one(tmp_path: Path) -> None:
    earlier, _ = run_alone(network(), tmp_path)
    _, last = train(layer(3), tmp_path)
    with pytest.raises(ConfigError, match="a later run has this model or folder"):
        earlier.keep_model()
    assert are_equal(saved(tmp_path / "worker-000/model"), last)


@pytest.mark.extended
def test_a_finished_run_is_not_joined_with_another_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.program.ending.finished_runs._finished", {})

    def start(model: nn.Module, name: str, rounds: int = 2) -> str:
        for path in tmp_path.glob("run.sqlite*"):  # or the coordinator would end at once
            path.unlink()
        with coordinator_and_syncers(tmp_path, DILOCO, workers=1, rounds=rounds) as address:
            with gm.join(address, method=DILOCO, model=model, folder=tmp_path / name) as run:
                while not run.over:
                    step_all(model)
                    run.step(1.0)
            return address

    first, second = layer(0), layer(1)
    start(first, "run")
    with pytest.raises(ConfigError, match="already finished this run with another model"):
        start(second, "run")
    assert are_equal(second.state_dict(), layer(1).state_dict())
    start(first, "run")
    start(second, "other")
    address = start(layer(2), "run", rounds=3)
    monkeypatch.setenv("GOSSAMER_COORDINATOR", address)  # as by a launcher, whose run has ended
    with pytest.raises(ConfigError, match="already finished"):
        gm.join(model=layer(3))


class ScheduleFree(torch.optim.SGD):
    """An optimizer whose evaluation weights are twice its training weights."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model.parameters(), 0.1)
        self.param_groups[0]["train_mode"] = True

    def eval(self) -> None:
        self._switch(trains=False, factor=2.0)

    def train(self) -> None:
        self._switch(trains=True, factor=0.5001)  # as its rounding would

    def _switch(self, *, trains: bool, factor: float) -> None:
        (group,) = self.param_groups
        for parameter in group["params"] if group["train_mode"] != trains else ():
            parameter.data.mul_(factor)
        group["train_mode"] = trains


@pytest.mark.extended
def test_the_first_site_saves_its_evaluation_weights(tmp_path: Path, exits: Exits) -> None:
    def program(join: Callable[..., Any], worker: int) -> State:
        model = layer(0)
        optimizer = ScheduleFree(model)
        with join(model=model, optimizer=optimizer) as run:
            while not run.over:
                descend(optimizer, model(torch.eye(3)) - worker)
                run.step(1.0 + worker)
        return model.state_dict()

    first, second = at_two_sites(tmp_path, DILOCO, program)
    end(exits)
    export_run(tmp_path, tmp_path / "exported")
    assert are_equal(first, second)
    assert are_equal(saved(tmp_path / "exported"), {name: 2 * own for name, own in first.items()})


@pytest.mark.parametrize(
    ("then", "warnings"),
    [
        (lambda *_: None, 0),
        (lambda _, own: own.eval(), 0),
        (lambda model, _: model.reset_parameters(), 1),
    ],
)
def test_a_schedule_free_optimizers_evaluation_weights_are_the_model(
    then: Any, warnings: int, tmp_path: Path, exits: Exits, notices: Any
) -> None:
    model = nn.Linear(3, 3)
    optimizer = ScheduleFree(model)
    run = gm.join(model=model, optimizer=optimizer, folder=tmp_path)
    for _ in run.steps(2):
        descend(optimizer, model(torch.eye(3)) - 1)
        last = copy.deepcopy(model.state_dict())
        run.step(1.0)
    assert are_equal(model.state_dict(), last) and optimizer.param_groups[0]["train_mode"]
    then(model, optimizer)
    end(exits)
    doubled = {name: 2 * values for name, values in last.items()}
    assert are_equal(saved(tmp_path / "worker-000/model"), doubled)
    assert len(notices.problems) == warnings
