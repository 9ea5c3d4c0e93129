"""A loop's own clamp or projection follows each merge, and holds in the final model."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from test_several_models import BOTH, DILOCO, at_two_sites, descend, layer, saved
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn import functional

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.program.projections.search import ProjectionSearch
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.parameters import UserParameters

WIDTH = 6
MASK = torch.ones(WIDTH, WIDTH).tril()
Change = Callable[[Tensor], object]


def replace(weight: Tensor, values: Tensor) -> None:
    weight.data = values


def prune_half(weight: Tensor) -> None:
    weight.data[weight.abs() <= weight.abs().median()] = 0


def limit_rows(weight: Tensor) -> None:
    lengths = weight.data.norm(dim=1)
    weight.data[lengths > 0.1] *= 0.1 / lengths[lengths > 0.1, None]


def keep_two_of_each_row(weight: Tensor) -> None:
    mask = torch.zeros(WIDTH, WIDTH)
    mask.scatter_(1, weight.data.abs().topk(2).indices, 1.0)
    weight.data.mul_(mask)


PROJECTIONS: dict[str, Change] = {
    "clamp": lambda w: w.data.clamp_(-0.1, 0.1),
    "clamp of a column": lambda w: w.data[:, 2].clamp_(min=0),
    "foreach": lambda w: torch._foreach_clamp_min_([w.data], 0.0),
    "out": lambda w: torch.clamp(w.data, min=0, out=w.data),
    "new data": lambda w: replace(w, functional.normalize(w.data, dim=1)),
    "sphere": lambda w: w.data.div_(w.norm().detach()).mul_(3),
    "mask": lambda w: w.data.mul_(MASK),
    "magnitude": prune_half,
    "symmetric": lambda w: w.data.copy_((w + w.T) / 2),
    "orthogonal": lambda w: replace(w, torch.linalg.qr(w.data)[0] * 1),
    "longest rows": limit_rows,
    "temporary mask": lambda w: replace(w, w.data * MASK.bool()),
    "temporary bound": lambda w: w.data.copy_(w.data.maximum(torch.zeros(WIDTH))),
    "view of a mask": lambda w: w.data.mul_(MASK[2, :, None]),
    "inverted mask": lambda w: w.data.masked_fill_(MASK == 0, 0),
    "filled mask": keep_two_of_each_row,
    "listed bounds": lambda w: w.data.clamp_(max=torch.tensor([0.1, 0.2] * 3).to(w.dtype)),
    "module": lambda w: replace(w, nn.ReLU()(w.data)),
    "centred": lambda w: w.data.sub_(w.data.mean()),
    "box around a point": lambda w: w.data.copy_(MASK / 3 + (w.data - MASK / 3).clamp(-0.1, 0.1)),
    "max-norm": lambda w: w.data.mul_(w.data.norm().clamp(max=3) / (w.data.norm() + 1e-6)),
}


class Loop:
    """One site's loop, whose merges are made by hand."""

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        self.model = layer(0, WIDTH).to(dtype)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.projections = ProjectionSearch(
            UserParameters(self.model, None, ALONE), ALONE, lambda: True
        )

    def train(self, change: Change, steps: int = 1) -> None:
        for _ in range(steps):
            descend(self.optimizer, self.model.weight - 1)
            change(self.model.weight)
            self.projections.after_step(0, steps_left=1000)

    def merge(self) -> Tensor:
        """Return the merged weights, as they were before any projection."""
        self.projections.before_merge()
        merged = layer(1, WIDTH).weight.data.to(self.model.weight.dtype)
        self.model.weight.data.copy_(merged)
        self.projections.after_merge([0], trains_next=True)
        return merged


@pytest.fixture
def loop(request: pytest.FixtureRequest):
    made = Loop(getattr(request, "param", torch.float32))
    made.projections.begin()
    yield made
    made.projections.close()


def test_a_weight_decay_is_no_sign_of_pruning(loop: Loop) -> None:
    loop.train(lambda weight: weight.data.mul_(0.99), steps=2)
    loop.merge()
    assert not loop.projections.unrecorded_slots


@pytest.mark.parametrize("name", PROJECTIONS)
def test_a_merge_is_followed_by_the_loops_own_code(name: str, loop: Loop, notices) -> None:
    loop.train(PROJECTIONS[name], steps=3)
    expected = nn.Parameter(loop.merge())
    PROJECTIONS[name](expected)
    assert torch.equal(loop.model.weight, expected)
    assert not notices.problems


@pytest.mark.parametrize("loop", [torch.bfloat16], indirect=True)
def test_rounding_does_not_disqualify_a_projection(loop: Loop) -> None:
    loop.train(PROJECTIONS["new data"])
    assert torch.equal(functional.normalize(loop.merge(), dim=1), loop.model.weight)


def test_nothing_but_the_projection_is_repeated(loop: Loop) -> None:
    average = torch.zeros(WIDTH, WIDTH)
    loop.train(lambda w: (w.data.clamp_(min=0), average.lerp_(w.data, 0.5)))
    before = average.clone()
    assert torch.equal(loop.merge().clamp(min=0), loop.model.weight)
    assert torch.equal(average, before)


@pytest.mark.extended
def test_a_critics_clipping_is_found_before_a_compiled_generator_trains(loop: Loop) -> None:
    generator, graphs = layer(2, WIDTH), []
    optimizer = torch.optim.SGD(generator.parameters(), 0.1)
    compiled = torch.compile(generator, backend=lambda graph, _: graphs.append(graph) or graph)

    def clip_and_train_generator(weight: Tensor) -> None:
        weight.data.clamp_(-0.1, 0.1)
        descend(optimizer, loop.model(compiled(torch.eye(WIDTH))))

    loop.train(clip_and_train_generator, steps=3)
    assert torch.equal(loop.merge().clamp(-0.1, 0.1), loop.model.weight)
    compiled(torch.eye(WIDTH))  # an older PyTorch compiles only outside a recording
    assert len(graphs) == 1


def test_a_clamp_in_the_optimizers_hook_is_found(loop: Loop) -> None:
    loop.optimizer.register_step_post_hook(lambda *_: loop.model.weight.data.clamp_(min=0))
    loop.train(lambda _: None)
    assert torch.equal(loop.merge().clamp(min=0), loop.model.weight)


def inheriting(weight: Tensor, change: Change) -> torch.optim.Optimizer:
    class Inheriting(torch.optim.AdamW):
        def step(self, closure=None):
            super().step(closure)
            change(weight)

    return Inheriting([weight], 0.1)


def wrapping(weight: Tensor, change: Change) -> torch.optim.Optimizer:
    inner = torch.optim.SGD([weight], 0.1)

    class Wrapping(torch.optim.Optimizer):
        def step(self, closure=None):
            inner.step(closure)
            change(weight)

    return Wrapping([weight], {})


def handwritten(weight: Tensor, change: Change) -> torch.optim.Optimizer:
    class Handwritten(torch.optim.Optimizer):
        def step(self, closure=None):
            closure and closure()
            weight.data.mul_(0.9)
            weight.data.sub_(torch.zeros_like(weight.data).add_(weight.grad).sign(), alpha=0.1)
            change(weight)

    return Handwritten([weight], {})


OWN_STEPS = pytest.mark.parametrize("build", [inheriting, wrapping, handwritten])


@OWN_STEPS
@pytest.mark.parametrize("name", ["clamp", "new data", "magnitude"])
@pytest.mark.parametrize("has_closure", [False, True])
def test_a_projection_inside_an_optimizers_step_is_repeated_without_the_update(
    build, name: str, has_closure: bool, loop: Loop, notices
) -> None:
    weight = loop.model.weight
    optimizer = build(weight, PROJECTIONS[name])
    for _ in range(3):
        backward = weight.square().mean().backward
        optimizer.step(backward if has_closure else backward())
        loop.projections.after_step(0, steps_left=1000)
    expected = nn.Parameter(loop.merge())
    PROJECTIONS[name](expected)
    assert torch.equal(weight, expected) and not notices.problems


@OWN_STEPS
@pytest.mark.parametrize("decay", [0.0, 1e-7, 0.1])
def test_an_optimizers_weight_decay_is_no_bound(build, decay: float, loop: Loop, notices) -> None:
    modes = []

    def decay_weight(weight: Tensor) -> None:
        weight.data.add_(weight.data, alpha=-decay)
        modes.append(torch._C._len_torch_dispatch_stack())

    loop.optimizer = build(loop.model.weight, decay_weight)
    loop.train(lambda _: None, steps=40)
    assert torch.equal(loop.merge(), loop.model.weight)
    assert not (loop.projections.names or notices.problems or any(modes[2:]))


@pytest.mark.parametrize("is_inside_step", [False, True])
def test_a_clamp_of_master_weights_is_repeated_on_them_and_on_the_model(
    is_inside_step: bool, notices, request
) -> None:
    model = layer(0, WIDTH).bfloat16()
    master = model.weight.detach().float().requires_grad_()
    values = UserParameters(model, lambda: {"weight": master}, ALONE)
    projections, clamp = ProjectionSearch(values, ALONE, lambda: True), PROJECTIONS["clamp"]
    optimizer = inheriting(master, clamp) if is_inside_step else torch.optim.SGD([master], 0.1)
    projections.begin()
    request.addfinalizer(projections.close)
    for _ in range(3):
        descend(optimizer, master - 1)
        if not is_inside_step:
            clamp(master)
        model.weight.data.copy_(master.data)
        projections.after_step(0, steps_left=1000)
    projections.before_merge()
    merged = layer(1, WIDTH).weight.data
    for weight in (master, model.weight):
        weight.data.copy_(merged)
    projections.after_merge([0], trains_next=True)
    projections.close()
    assert torch.equal(master, merged.clamp(-0.1, 0.1)) and not notices.problems
    assert torch.equal(model.weight, master.bfloat16())


def test_a_bound_is_followed_from_its_late_beginning_to_its_end(loop: Loop, notices) -> None:
    loop.train(lambda _: None, steps=40)
    assert torch.equal(loop.merge(), loop.model.weight)
    for bound in (0.2, 0.1, 0.3):
        loop.train(lambda w, bound=bound: w.data.clamp_(max=bound), steps=31)
        assert torch.equal(loop.merge().clamp(max=bound), loop.model.weight)
    loop.train(lambda _: None, steps=31)
    assert torch.equal(loop.merge(), loop.model.weight)
    assert not notices.problems


UNREPEATABLE: dict[str, Change] = {
    "small decay": lambda w: w.data.mul_(1 - 2e-7),
    "small decay, foreach": lambda w: torch._foreach_mul_([w.data], 1 - 1e-6),
    "small decay to a point": lambda w: w.data.lerp_(MASK, 1e-6),
    "small L1 shrinkage": lambda w: replace(w, w.data.sign() * (w.data.abs() - 2e-7).relu()),
    "small update": lambda w: w.data.sub_(1e-5 * w.grad),
    "numpy mask": lambda w: w.data.mul_(torch.from_numpy(np.tri(64))[:WIDTH, :WIDTH]),
    "numpy pruning": lambda w: w.data.numpy()[:2].fill(0),
    "decay and pruning": lambda w: prune_half(w.data.mul_(0.99)),
    "idle numpy copy": lambda w: w.data.copy_(torch.tensor(w.data.numpy())),
}
BOUNDS_THAT_WOULD_BE_LEFT: dict[str, Change] = {
    "decay and clamp": lambda w: w.data.mul_(0.99).clamp_(min=0),
    "small decay and clamp": lambda w: w.data.mul_(1 - 1e-6).clamp_(-0.1, 0.1),
    "small decay and max-norm": lambda w: w.data.mul_(1 - 5e-6).renorm_(2, 0, 9.0),
    "item": lambda w: w.data.div_(w.norm().item()),
    "numpy in place": lambda w: np.clip(w.data.numpy(), 0, 1, out=w.data.numpy()),
    "numpy copy": lambda w: w.data.copy_(torch.tensor(w.data.numpy().clip(0))),
    "numpy data": lambda w: replace(w, torch.from_numpy(w.data.numpy().clip(0))),
}


@pytest.mark.parametrize("name", UNREPEATABLE)
def test_a_change_that_cannot_be_repeated_is_named(name: str, loop: Loop, notices) -> None:
    for _ in range(2):
        loop.train(UNREPEATABLE[name])
        assert torch.equal(loop.merge(), loop.model.weight)
    (text,) = notices.texts("bound_not_kept")
    assert "'weight'" in text and "bias" not in text


@pytest.mark.parametrize("name", BOUNDS_THAT_WOULD_BE_LEFT)
def test_a_bound_that_cannot_be_repeated_is_refused(name: str, loop: Loop) -> None:
    loop.train(BOUNDS_THAT_WOULD_BE_LEFT[name])
    with pytest.raises(ConfigError, match=r"changes 'weight' after.*project=function"):
        loop.merge()


@pytest.mark.extended
def test_a_run_whose_model_would_leave_a_bound_has_none(tmp_path: Path) -> None:
    def program(join, worker):
        model = layer(0)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        refused = pytest.raises(ConfigError, match="project=function")
        with refused, join(model=model, optimizer=optimizer) as run:
            while not run.over:
                descend(optimizer, model.weight - worker)
                BOUNDS_THAT_WOULD_BE_LEFT["item"](model.weight)
                run.step(1.0)

    at_two_sites(tmp_path, DILOCO, program)
    assert not list(tmp_path.glob("worker-*/model"))


@pytest.mark.parametrize(
    "change",
    [
        lambda w: w.data.copy_(MASK),
        lambda w: w.data.copy_(MASK.half()),
        lambda w: replace(w, MASK.clone()),
        lambda w: w.data.add_(1e-9 * torch.randn_like(w)),
    ],
    ids=["restored copy", "converted copy", "new copy", "noise"],
)
def test_copies_and_noise_are_no_bounds(change: Change, loop: Loop, notices) -> None:
    loop.train(change)
    state = torch.get_rng_state()
    with torch.random.fork_rng():
        assert torch.equal(loop.merge(), loop.model.weight)
    assert torch.equal(state, torch.get_rng_state()) and not notices.problems


@pytest.mark.parametrize("loop", [torch.bfloat16], indirect=True)
def test_a_decay_within_the_rounding_of_bf16_is_not_repeated(loop: Loop) -> None:
    loop.train(lambda w: w.data.mul_(0.995))
    assert torch.equal(loop.merge(), loop.model.weight)


@pytest.mark.parametrize("name", [None, "clamp", "temporary mask"])
@pytest.mark.parametrize("is_module", [True, False])
def test_the_batches_of_a_validation_are_freed_at_once(
    name: str | None, is_module: bool, loop: Loop
) -> None:
    project = PROJECTIONS.get(name, lambda _: None)

    def validate(weight: Tensor) -> None:
        batch = torch.ones(4, WIDTH)
        storage = StorageWeakRef(batch.untyped_storage())
        (loop.model(batch) if is_module else batch @ weight).sum().backward()
        del batch
        assert storage.expired()

    loop.train(lambda w: (validate(w), project(w), validate(w)), steps=3)
    expected = nn.Parameter(loop.merge())
    project(expected)
    assert torch.equal(loop.model.weight, expected)


@pytest.mark.parametrize(("num_batches", "returns"), [(1, False), (9, True)])
def test_a_long_validation_gives_its_freed_memory_back(
    num_batches: int, returns: bool, loop: Loop, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[None] = []
    module = "gossamer.program.projections.trace"
    monkeypatch.setattr(f"{module}.return_unused_memory", lambda: calls.append(None))
    loop.train(lambda _: [torch.empty(2**20).numel() for _ in range(num_batches)], steps=2)
    assert bool(calls) == returns


def test_a_clamp_is_found_after_a_validation_of_any_length(loop: Loop, monkeypatch) -> None:
    monkeypatch.setattr("gossamer.program.projections.trace._OPERATIONS_MAX", 5)
    loop.train(lambda w: ([loop.model(MASK) for _ in range(6)], w.data.clamp_(min=0)))
    assert torch.equal(loop.merge().clamp(min=0), loop.model.weight)


def test_a_clamp_is_found_in_a_step_that_a_module_makes(loop: Loop) -> None:
    loop.model.forward = loop.train
    loop.model(PROJECTIONS["clamp"])
    assert torch.equal(loop.merge().clamp(-0.1, 0.1), loop.model.weight)


def test_an_update_by_hand_keeps_no_gradient_alive(loop: Loop) -> None:
    loop.train(lambda w: w.data.sub_(w.grad))
    storage = StorageWeakRef(loop.model.weight.grad.untyped_storage())
    loop.optimizer.zero_grad()
    assert storage.expired()


def test_a_temporary_mask_is_freed_at_once_and_still_repeated(loop: Loop) -> None:
    def prune(weight: Tensor) -> None:
        mask = MASK.bool()
        storage = StorageWeakRef(mask.untyped_storage())
        weight.data.mul_(mask)
        del mask
        assert storage.expired()

    loop.train(prune)
    assert torch.equal(loop.merge() * MASK, loop.model.weight)


def test_a_mask_that_the_program_drops_is_freed(loop: Loop, notices) -> None:
    masks = [MASK.clone()]
    loop.train(lambda w: w.data.mul_(masks[0]))
    loop.merge()
    storage = StorageWeakRef(masks.pop().untyped_storage())
    assert storage.expired()
    loop.train(lambda _: None)
    assert torch.equal(loop.merge(), loop.model.weight) and not notices.problems


@pytest.mark.parametrize("project", [True, "clamp", 0, lambda model, bound: None])
@pytest.mark.parametrize("address", [None, "127.0.0.1:1"])
def test_a_wrong_project_is_refused(project: object, address: str | None) -> None:
    with pytest.raises(ConfigError, match="project: give a function"):
        gm.join(address, method=gm.DiLoCo(), model=layer(0), project=project)


def test_a_method_that_would_ignore_project_is_refused() -> None:
    with pytest.raises(ConfigError, match="project: local_mixvr makes the steps itself"):
        gm.join("127.0.0.1:1", method=gm.build_method("local_mixvr", {}), project=lambda: None)


@pytest.mark.parametrize("takes_model", [True, False])
def test_alone_project_follows_each_step(takes_model: bool, tmp_path: Path) -> None:
    expected = Loop()
    expected.train(PROJECTIONS["clamp"], steps=3)
    model = layer(0, WIDTH)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def clamp(given: nn.Module) -> None:
        given.weight.clamp_(-0.1, 0.1)

    project = clamp if takes_model else lambda: clamp(model)
    run = gm.join(model=model, optimizer=optimizer, project=project, folder=tmp_path)
    for _ in run.steps(3):
        descend(optimizer, model.weight - 1)
        run.step(1.0)
    assert torch.equal(model.weight, expected.model.weight)


@pytest.mark.extended
@pytest.mark.parametrize("is_given", [True, False])
def test_project_turns_the_search_off_and_holds_after_a_resume(
    is_given: bool, tmp_path: Path
) -> None:
    def program(join, worker):
        model, lowest = layer(0), []
        nn.init.ones_(model.bias)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)

        def clamp() -> None:
            model.bias.data.clamp_(min=0.5)

        with join(model=model, optimizer=optimizer, project=is_given and clamp) as run:
            while not run.over:
                lowest.append(float(model.bias.data.min()))
                descend(optimizer, torch.cat([2 * model.bias, model.weight[0]]))
                clamp()
                assert not torch._C._len_torch_dispatch_stack()
                run.step(1.0)
        return min(lowest)

    overshooting = gm.DiLoCo(inner_steps=2, outer_learning_rate=1.0, outer_momentum=0.9)
    for rounds in (2, 3) if is_given else (2,):
        lowest = min(at_two_sites(tmp_path, overshooting, program, rounds))
        assert lowest == pytest.approx(0.5 if is_given else 1 - 1.9 * 0.5, abs=0.01)


def test_an_ordinary_step_is_not_recorded(loop: Loop) -> None:
    modes = []
    loop.train(lambda _: modes.append(torch._C._len_torch_dispatch_stack()), steps=40)
    assert [step for step, count in enumerate(modes, 1) if count] == [1, 2, 31]


@pytest.mark.extended
@BOTH
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("is_given", [False, True], ids=["found", "given"])
def test_each_step_each_evaluation_and_the_final_model_are_within_bounds(
    method: gm.Method, dtype: torch.dtype, is_given: bool, tmp_path: Path
) -> None:
    def excess(weight: Tensor, bias: Tensor) -> float:
        return max(float((weight.float().norm(dim=1) - 1).abs().max()), float(-bias.min()))

    has_met = [False, False]

    def program(join, worker):
        model, seen = layer(0, WIDTH).to(dtype), []
        model.weight.data[:, :2] = 0  # only its own site moves each of these columns
        optimizer = torch.optim.SGD(model.parameters(), 2.0)

        def evaluate(_: nn.Module) -> float:
            seen.append(excess(model.weight.data, model.bias.data))
            return 1.0

        def project(model: nn.Module) -> None:
            model.weight.data = functional.normalize(model.weight.data, dim=1)
            model.bias.data.clamp_(min=0)

        given = project if is_given else None
        with join(model=model, optimizer=optimizer, evaluate=evaluate, project=given) as run:
            while not run.over:
                descend(optimizer, torch.cat([model.weight[:, worker] - 2, model.bias + 0.2]))
                if not is_given:
                    project(model)
                run.step(1.0)
                evaluate(model)
                # By the merges, as their number in so many steps depends on the machine.
                has_met[worker] |= bool(model.weight[:, 1 - worker].all())
                if all(has_met) and run.rounds_completed >= 4:
                    run.end_early()
        return max(seen), model.weight.detach()

    results = at_two_sites(tmp_path, method, program, rounds=10_000)
    (first_excess, first), (second_excess, second) = results
    stored = saved(tmp_path / "worker-001/model")
    assert torch.equal(first, second) and torch.equal(first, stored["weight"])
    assert all(has_met) and first[:, :2].any(dim=0).all()  # it has learnt from both sites
    allowed = 2 * torch.finfo(dtype).eps
    assert max(first_excess, second_excess, excess(stored["weight"], stored["bias"])) <= allowed


@pytest.mark.extended
@BOTH
@pytest.mark.parametrize("bad", [None, float("nan")])
def test_one_nan_among_missing_losses_is_reported(
    method: gm.Method, bad: float | None, tmp_path: Path
) -> None:
    def program(join, worker):
        model, codes = layer(0), []
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        listener = lambda kind, fields: codes.append(fields.get("code"))  # noqa: E731
        losses = iter([1.0, None, bad if worker else 1.0])
        with join(model=model, optimizer=optimizer, events=listener) as run:
            while not run.over:
                descend(optimizer, model.weight)
                run.step(next(losses, 1.0))
        return codes.count("loss_not_finite")

    assert at_two_sites(tmp_path, method, program) == [0, int(bad is not None)]
