"""Gossamer's default method in plain PyTorch: four sites in one process, on a slow link.

    python examples/default_method.py

docs/explanation/default-method.md has the formulas, and the smaller rules that this leaves out.
Nothing is sent and nothing fails here: a message is its decoded values, and a delay is fixed.
"""

import copy
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn

BLOCK = 320  # values with one scale
THIN = 64  # rows or columns up to which a tensor has no factors


@dataclass(frozen=True)
class Settings:
    """What the product chooses from the run's length and the links' speed."""

    sites: int = 4
    interval: int = 13  # steps between two merges
    delay: int = 4  # steps from an answer to its update
    rank: int = 32  # of a matrix of 1,024 x 1,024 values
    num_slices: int = 16
    momentum: float = 0.5
    safe_rate: float = 1e-4
    clip_norm: float = 1.0

    def __post_init__(self) -> None:
        if not 0 <= self.delay < self.interval:
            raise ValueError(f"delay: 0 to {self.interval - 1} expected; got {self.delay}")


class Message(NamedTuple):
    """A compressed tensor: the product of its factors, and one slice of what they miss."""

    product: Tensor
    span: slice
    values: Tensor

    def decoded(self) -> Tensor:
        whole = self.product.clone()
        whole.view(-1)[self.span] += self.values
        return whole


def round_rows(rows: Tensor, *, unshortened: bool = False) -> Tensor:
    """Round each row to -1, 0 or 1 times a scale: that of least error, or one that goes as far."""
    is_sent = rows.abs() > rows.abs().amax(1, keepdim=True) / 5
    total = (rows.abs() * is_sent).sum(1, keepdim=True)
    scale = total / is_sent.sum(1, keepdim=True)
    if unshortened:
        scale = rows.square().sum(1, keepdim=True) / total
    return rows.sign() * is_sent * scale.nan_to_num()


def ternary(x: Tensor, *, unshortened: bool = False) -> Tensor:
    blocks = nn.functional.pad(x.flatten(), (0, -x.numel() % BLOCK)).view(-1, BLOCK)
    return round_rows(blocks, unshortened=unshortened).flatten()[: x.numel()].view_as(x)


def low_rank(matrix: Tensor, rank: int) -> Tensor:
    """Return a product of two ternary factors that is close to the matrix."""
    guess = matrix.T @ (matrix @ matrix[:rank].T)  # one power iteration
    right = round_rows(torch.linalg.qr(guess).Q.T)
    left = round_rows((matrix @ torch.linalg.pinv(right)).T)
    return left.T @ right


def compress(x: Tensor, merge: int, settings: Settings) -> Message:
    if is_thin(x):
        return Message(torch.zeros_like(x), slice(None), ternary(x).flatten())
    matrix = x.flatten(1)
    mean_side = 2 * x.numel() / sum(matrix.shape)
    product = low_rank(matrix, max(1, round(settings.rank * mean_side / 1024))).view_as(x)
    turn = merge % settings.num_slices
    span = slice(*(x.numel() * edge // settings.num_slices for edge in (turn, turn + 1)))
    return Message(product, span, ternary((x - product).flatten()[span]))


def is_thin(x: Tensor) -> bool:
    return min(len(x), x[0].numel()) <= THIN


class Syncer:
    """The global weights of one tensor, their momentum, and the error of their rounding."""

    def __init__(self, weights: Tensor) -> None:
        self.weights = weights.detach().clone()
        self.momentum = torch.zeros(weights.numel())
        self.error = torch.zeros_like(self.weights)

    def merge(self, answers: Sequence[Message], merge: int, settings: Settings) -> Tensor:
        """Take the outer step, and return the update."""
        self.error += torch.stack([answer.decoded() for answer in answers]).mean(0)
        if not is_thin(self.weights):  # a slice comes rarely, so it gets Nesterov's momentum
            span = answers[0].span
            mean = torch.stack([answer.values for answer in answers]).mean(0)
            self.momentum[span] = settings.momentum * self.momentum[span] + mean
            self.error.view(-1)[span] += settings.momentum * self.momentum[span]
        update = compress(self.error, merge, settings).decoded()
        self.error -= update
        self.weights -= update
        return update

    def last_merge(self, weights: Sequence[Tensor]) -> Tensor:
        """Return the final weights, after a dense and plain average of the sites'."""
        answers = [ternary(self.weights - own, unshortened=True) for own in weights]
        return self.weights - ternary(self.error + torch.stack(answers).mean(0), unshortened=True)


class Site:
    """A replica that trains on its part of each batch."""

    def __init__(self, model: nn.Module, settings: Settings) -> None:
        self.model = copy.deepcopy(model)
        self.weights = [parameter.detach() for parameter in self.model.parameters()]
        self.optimizer = torch.optim.AdamW(self.model.parameters(), weight_decay=0)
        self.recent: deque[Tensor] = deque(maxlen=settings.sites)
        self.clip_norm = settings.clip_norm

    def step(self, loss: Tensor, rate: float) -> None:
        parameters = list(self.model.parameters())
        self.optimizer.zero_grad()
        loss.backward()
        # The last few gradients stand in for the other parts of the batch.
        self.recent.append(torch.cat([parameter.grad.flatten() for parameter in parameters]))
        whole_norm = torch.stack(list(self.recent)).mean(0).norm()
        nn.utils.clip_grads_with_norm_(parameters, self.clip_norm, whole_norm)
        self.optimizer.param_groups[0]["lr"] = rate
        self.optimizer.step()


def scaled_rate(rates: Sequence[float], step: int, settings: Settings) -> float:
    """Return a site's learning rate, where the program alone would have `rates[step]`."""
    cap = max(rates[: step + 1]) * max(1, settings.safe_rate / max(rates))
    raised = min(math.sqrt(settings.sites) * rates[step], cap)
    lowered = max(0.7, 1 - 0.6 * settings.momentum) * raised
    return max(lowered, min(raised, settings.safe_rate))


def train(
    model: nn.Module,
    loss: Callable[[nn.Module, int, int], Tensor],
    rates: Sequence[float],
    settings: Settings,
) -> None:
    """Train `model`, with one step for each rate; `loss` takes a replica, its site and the step."""
    sites = [Site(model, settings) for _ in range(settings.sites)]
    syncers = [Syncer(parameter) for parameter in model.parameters()]
    by_tensor = list(zip(syncers, *(site.weights for site in sites), strict=True))
    under_way: list[tuple[Tensor, Tensor]] = []
    for step in range(len(rates)):
        for index, site in enumerate(sites):
            site.step(loss(site.model, index, step), scaled_rate(rates, step, settings))
        merge, phase = divmod(step + 1, settings.interval)
        if phase == 0:
            for syncer, *weights in by_tensor:
                answers = [compress(syncer.weights - own, merge, settings) for own in weights]
                update = syncer.merge(answers, merge, settings)
                for own, answer in zip(weights, answers, strict=True):
                    under_way.append((own, answer.decoded() - update))
        if phase == settings.delay or step + 1 == len(rates):
            for own, correction in under_way:
                own.add_(correction)  # the steps since the answer stay
            under_way.clear()
    for parameter, (syncer, *weights) in zip(model.parameters(), by_tensor, strict=True):
        parameter.detach().copy_(syncer.last_merge(weights))


def main() -> None:
    torch.manual_seed(0)
    inputs = torch.randn(100, 4, 16, 128)  # steps, sites, examples, features
    labels = (inputs @ torch.randn(128, 10)).argmax(-1)
    model = nn.Sequential(nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 10))

    def loss(replica: nn.Module, site: int, step: int) -> Tensor:
        return nn.functional.cross_entropy(replica(inputs[step, site]), labels[step, site])

    before = loss(model, 0, -1).item()  # the last step's examples are held out
    train(model, loss, [0.01 * (1 - step / 99) for step in range(99)], Settings())
    print(f"held-out loss: from {before:.2f} to {loss(model, 0, -1).item():.2f}")


if __name__ == "__main__":
    main()
