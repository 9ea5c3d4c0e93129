"""An optimizer that a recipe names continues from where a method has put the weights."""

import pytest
import torch
from torch import Tensor

from gossamer.errors import ConfigError
from gossamer.training.layout import ParameterLayout, Slot
from gossamer.training.optimizers.inner import InnerOptimizer
from gossamer.training.optimizers.weight_points import WeightPoints
from gossamer.training.settings import Training, check_optimizer

DRAWN = torch.randn(14, 24, generator=torch.Generator().manual_seed(0))
START, SHIFT, GRADIENTS = DRAWN[0], DRAWN[1], DRAWN[2:]
LAYOUT = ParameterLayout(
    (Slot("a", (4, 4), 0, torch.float32, decay=True), Slot("b", (8,), 16, torch.float32, False))
)


class Replica:
    def __init__(self, kind: str) -> None:
        self.weights, self.gradient = START.clone(), torch.zeros(24)
        training = Training(optimizer=f"harnesses.optimizers:{kind}", weight_decay=0.0)
        self.optimizer = InnerOptimizer(self.weights, self.gradient, 16, training, layout=LAYOUT)

    def train(self, gradients: Tensor) -> Tensor:
        for gradient in gradients:
            self.gradient.copy_(gradient)
            self.optimizer.step(0.05)
        return self.weights


@pytest.mark.parametrize("kind", ["Lookahead", "LateLookahead", "DualAveraging", "InGroups"])
def test_moved_weights_move_the_rest_of_the_path_also_after_a_restart(kind: str) -> None:
    """The gradients do not depend on the weights, so the same steps must follow."""
    moved, restarted = Replica(kind), Replica(kind)
    moved.train(GRADIENTS[:7]).add_(SHIFT)
    restarted.optimizer.load_state_tensors(moved.optimizer.state_tensors())
    restarted.weights.copy_(moved.weights)
    torch.testing.assert_close(moved.train(GRADIENTS[7:]), Replica(kind).train(GRADIENTS) + SHIFT)
    assert torch.equal(restarted.train(GRADIENTS[7:]), moved.weights)
    moved.optimizer.load_state_tensors({})
    moved.weights.copy_(START)
    assert torch.equal(moved.train(GRADIENTS), Replica(kind).train(GRADIENTS))


def test_ones_beside_the_weights_of_normalisations_are_no_point() -> None:
    class Scaled(torch.optim.SGD):
        pass

    parameters = [torch.ones(8), torch.ones(8), START.clone()]
    optimizer = Scaled(parameters)
    for parameter in parameters:
        optimizer.state[parameter] = {
            "scale": torch.ones_like(parameter),
            "moment": GRADIENTS[0, : len(parameter)].clone(),
            "copy": parameter.clone(),
            "itself": parameter.data,
        }
    points = WeightPoints([optimizer])
    points.observe()
    assert points.kinds == {"0 state copy"}


@pytest.mark.parametrize("of_others", [0.0, 0.01], ids=["first step", "second step"])
def test_the_velocity_of_layers_that_began_at_zero_is_no_point(of_others: float) -> None:
    """Such a layer, as LoRA's second, equals its first update and gives others no gradient."""

    class Classical(torch.optim.SGD):
        pass

    drawn, from_zero = START.clone(), 0.01 * GRADIENTS[0]
    optimizer = Classical([drawn, from_zero])
    optimizer.state[drawn] = {"update": of_others * GRADIENTS[1], "slow": drawn.clone()}
    optimizer.state[from_zero] = {"update": from_zero.clone(), "slow": torch.zeros(24)}
    points = WeightPoints([optimizer])
    points.observe()
    assert points.kinds == {"0 state slow"}


def test_squared_gradients_that_begin_at_one_are_no_point_of_a_normalisation() -> None:
    class Wrapped(torch.optim.Adagrad):
        pass

    scale = torch.ones(24)
    scale.grad = 0.1 * GRADIENTS[0]
    optimizer = Wrapped([scale], initial_accumulator_value=1.0)
    optimizer.step()
    points = WeightPoints([optimizer])
    points.observe()
    assert not points.kinds


class OwnASGD(torch.optim.ASGD):
    pass


@pytest.mark.parametrize("kind", [torch.optim.ASGD, OwnASGD])
def test_the_average_of_asgd_stays_that_of_the_weights_after_its_steps(kind: type) -> None:
    weights, visited = START.clone(), []
    optimizer = kind([weights], lr=0.05, t0=0)
    points = WeightPoints([optimizer])
    for gradient in GRADIENTS:
        weights.grad = gradient
        optimizer.step()
        visited.append(weights.clone())
        points.observe()
        points.mark()
        weights.add_(SHIFT)
        points.follow()
    # PyTorch's average begins with the second step.
    torch.testing.assert_close(optimizer.state[weights]["ax"], torch.stack(visited[1:]).mean(0))


class WithModes(torch.optim.SGD):
    def train(self) -> None: ...

    def eval(self) -> None: ...


def test_an_optimizer_with_other_weights_for_evaluation_is_refused_in_a_recipe() -> None:
    with pytest.raises(ConfigError, match=r"WithModes has other weights for evaluation.*gm.join"):
        check_optimizer(f"{__file__}:WithModes", 0.0)
