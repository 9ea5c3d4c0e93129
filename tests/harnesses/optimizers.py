"""Small optimizers that keep their state in the ways that published ones do."""

from collections import defaultdict
from typing import Any

import torch


class Lookahead(torch.optim.SGD):
    """Goes half way back to slow weights after each fourth step; has them from `first_step` on."""

    first_step = 1

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            group["k"] = group.get("k", 0) + 1
            for parameter in group["params"] if group["k"] == self.first_step else ():
                self.state[parameter]["slow"] = parameter.clone()
            for parameter in group["params"]:
                parameter.sub_(parameter.grad, alpha=group["lr"])
                if group["k"] % 4 == 0 and group["k"] >= self.first_step:
                    parameter.copy_(self.state[parameter]["slow"].lerp_(parameter, 0.5))


class LateLookahead(Lookahead):
    first_step = 6


class DualAveraging(torch.optim.SGD):
    """Steps from its first weights, which are flat and in fp32; counts in `state`, as MADGRAD."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        count = self.state["k"] = self.state.get("k", torch.zeros(1)) + 1
        for group in self.param_groups:
            for parameter in group["params"]:
                state = self.state[parameter]
                state.setdefault("x0", parameter.flatten().float().clone())
                state["sum"] = state.get("sum", 0) + parameter.grad.flatten().float()
                point = state["x0"] - group["lr"] * state["sum"] / count.sqrt()
                parameter.copy_(point.view_as(parameter))


class InGroups(torch.optim.SGD):
    """Has its first weights and its rate in the groups, and a flag in `state_dict`, as DoG."""

    is_first = True

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            if self.is_first:
                group["first"] = [parameter.clone() for parameter in group["params"]]
                group["pull"] = torch.tensor(0.5)
            group["pull"] *= 0.9
            for parameter, first in zip(group["params"], group["first"], strict=True):
                parameter.lerp_(first, group["pull"]).sub_(parameter.grad, alpha=group["lr"])
        self.is_first = False

    def state_dict(self) -> dict[str, Any]:
        own = super().state_dict()
        own["state"]["is_first"] = self.is_first
        return own

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self.is_first = state_dict["state"]["is_first"]


class Wrapper:
    """Lookahead around Adam, with a state of its own from the start and a count in an attribute."""

    def __init__(self, parameters: Any, lr: float) -> None:
        self.inner = torch.optim.Adam(parameters, lr)
        self.param_groups = self.inner.param_groups
        self.state: Any = defaultdict(dict)
        self.count = 0
        self._keep([parameter.detach().clone() for parameter in self.param_groups[0]["params"]])

    def _keep(self, copies: list[torch.Tensor]) -> None:
        for parameter, copy in zip(self.param_groups[0]["params"], copies, strict=True):
            self.state[parameter]["slow"] = copy

    def _slow(self) -> list[torch.Tensor]:
        return [self.state[parameter]["slow"] for parameter in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self) -> None:
        self.inner.step()
        self.count += 1
        if self.count % 4 == 0:
            for parameter, slow in zip(self.param_groups[0]["params"], self._slow(), strict=True):
                parameter.copy_(slow.lerp_(parameter, 0.5))


class ListWrapper(Wrapper):
    """Has the slow weights in a list for each group."""

    def _keep(self, copies: list[torch.Tensor]) -> None:
        self.slow_weights = [copies]

    def _slow(self) -> list[torch.Tensor]:
        return self.slow_weights[0]


class Projector:
    """Keeps the directions of the first gradient that it sees."""

    def __init__(self, rank: int) -> None:
        self.rank, self.directions = rank, None

    def project(self, gradient: torch.Tensor) -> torch.Tensor:
        if self.directions is None:
            # A stored tensor is contiguous, and some CPUs round a product by its layout.
            self.directions = torch.linalg.svd(gradient).Vh[: self.rank].contiguous()
        return gradient @ self.directions.T


class Quantised(torch.Tensor):
    """A tensor that consists of bytes and their scale."""

    def __new__(cls, codes: torch.Tensor, scale: torch.Tensor, dtype: torch.dtype) -> Any:
        made = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=dtype)
        made.codes, made.scale = codes, scale
        return made

    def __tensor_flatten__(self) -> tuple[list[str], Any]:
        return ["codes", "scale"], [self.dtype]

    @classmethod
    def __tensor_unflatten__(cls, inner: Any, context: Any, *_: Any) -> Any:
        return cls(inner["codes"], inner["scale"], *context)

    @classmethod
    def __torch_dispatch__(cls, operation: Any, _: Any, given: Any, named: Any = None) -> Any:
        aten = torch.ops.aten
        assert operation in (aten.detach.default, aten.clone.default, aten.view.default)
        return cls(given[0].codes.clone(), given[0].scale.clone(), given[0].dtype)


class LowRank(torch.optim.SGD):
    """Keeps a matrix's momentum in a few directions and few bits, in objects of its own."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        (group,) = self.param_groups
        for matrix in (own for own in group["params"] if own.dim() == 2):
            state = self.state[matrix]
            momentum = state.setdefault("projector", Projector(2)).project(matrix.grad)
            if "momentum" in state:
                momentum += 0.9 * state["momentum"].codes * state["momentum"].scale
            scale = momentum.abs().max() / 127
            state["momentum"] = Quantised((momentum / scale).to(torch.int8), scale, matrix.dtype)
            matrix.sub_(momentum @ state["projector"].directions, alpha=group["lr"])
