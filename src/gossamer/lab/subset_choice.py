"""`gm.choose_subset`: the blocks that Mix2 should average, for the model of a user's own loop."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from gossamer.cluster.model.averaging import read_average, read_vectors
from gossamer.cluster.model.selection import read_label, select_models
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.wrappers import plain_parts, unwrapped
from gossamer.report.exporting import shapes_in
from gossamer.runtime.identity.description import program_tensors_in
from gossamer.runtime.measure.sensitivity import (
    SensitivityResult,
    check_share,
    propose_subset,
    rank_blocks,
)
from gossamer.training.forward_passes import POSITIONS_MAX, log_probabilities
from gossamer.training.layout import ParameterLayout, part_of
from gossamer.training.model.buffers import BufferLayout
from gossamer.training.model.parts import blocks_of


@dataclass(frozen=True)
class SubsetChoice:
    """The result of `choose_subset`; print it for the ranking and the setting.

    Args:
        patterns: the value for `mix2_subset`, the most sensitive block first.
        share: the share of the trained parameters that they select.
        sensitivity: the measurements of all blocks.
    """

    patterns: tuple[str, ...]
    share: float
    sensitivity: SensitivityResult

    def __str__(self) -> str:
        rows = self.sensitivity.by_drop_per_parameter()
        lines = [
            f"JS distance {self.sensitivity.baseline_js:.4f}, and its drop if a block is averaged:",
            *(f"  {r.drop:+.4f}  {r.block.name} ({r.block.share:.1%})" for r in rows),
            f"mix2_subset={list(self.patterns)}  # {self.share:.1%} of the parameters",
        ]
        return "\n".join(lines)


def choose_subset(
    folder: Path | str,
    *,
    model: nn.Module,
    predict: Callable[[nn.Module], Tensor],
    share: float = 0.43,
) -> SubsetChoice:
    """Choose Factored Gossip's `mix2_subset` by the JS distance, from a run of `gm.join`.

    One block at a time is averaged over the workers' newest checkpoints. The blocks that lower
    the distance most for their size are taken. That costs a forward pass for each worker and block,
    and host memory for the trained parameters of all workers and three more copies.

    Args:
        folder: has the `worker-NNN` of at least two workers that differ, as with `GlobalM1`.
        model: built as in that run, on any device, but not sharded. It keeps its values.
        predict: function that returns the model's logits on a fixed batch, as for `gm.join`.
        share: the largest share of the trained parameters in the subset; default: the paper's.

    Raises `ConfigError` without such checkpoints, for another model, and if no block helps.
    """
    check_share(share)
    paths = _checkpoints_in(Path(folder))
    if any(isinstance(parameter, DTensor) for parameter in model.parameters()):
        raise ConfigError("model: is sharded; build it in one process, without `fully_shard`")
    model = unwrapped(model, ALONE)
    with plain_parts(model), torch.no_grad():
        layout, buffers = ParameterLayout.of(model), BufferLayout.of(model)
        tensors = {name: part_of(model, name).data for name in layout.names}
        tensors |= {name: part_of(model, name) for name in buffers.names}
        _check_same_model(tensors, paths[0].parent)
        parameters = torch.empty(len(paths), layout.numel, dtype=layout.dtype, device="cpu")
        for row, path in zip(parameters, paths, strict=True):
            row.copy_(read_vectors(path)[0])

        def predict_at(flat: Tensor) -> Tensor:
            for name, values in layout.views(flat).items():
                tensors[name].copy_(values)
            return log_probabilities(predict(model), POSITIONS_MAX).cpu()

        with _evaluating(model, tensors):
            buffers.load(model, *read_average(paths, slice(0, 0))[1:])
            found = rank_blocks(parameters, layout, predict_at, blocks_of(layout), complement=False)
    blocks = propose_subset(found, share)
    patterns = tuple(pattern for block in blocks for pattern in block.patterns)
    return SubsetChoice(patterns, sum(block.share for block in blocks), found)


def _checkpoints_in(folder: Path) -> list[Path]:
    """Return the workers' files of one round; not their final models, which are all the same."""
    selection = select_models(folder, result=None)
    for line in selection.left_out_lines():
        notify("worker_left_out", line)
    if len(selection.paths) < 2:
        raise ConfigError(
            f"{folder} has one worker's checkpoint of round {selection.rounds}, and two or more "
            f"are compared; copy the other workers' folders to it"
        )
    return list(selection.paths.values())


def _check_same_model(tensors: Mapping[str, Tensor], checkpoint: Path) -> None:
    """Raise `ConfigError` unless a checkpoint has these trained parameters and buffers."""
    parameters, buffers = shapes_in(program_tensors_in(read_label(checkpoint)))
    if not parameters:
        raise ConfigError(
            f"{checkpoint} is not from `gm.join`; for a recipe's run use `gossamer sensitivity`"
        )
    given = [(name, list(tensor.shape)) for name, tensor in tensors.items()]
    for here, there in zip_longest(given, [*parameters, *buffers], fillvalue="nothing"):
        if here != there:
            raise ConfigError(
                f"model: has {here} where {checkpoint} has {there}; build the model, and freeze "
                f"its parameters, as in that run"
            )


@contextmanager
def _evaluating(model: nn.Module, tensors: Mapping[str, Tensor]) -> Iterator[None]:
    """Put a model into evaluation mode; afterwards restore its modes and these tensors."""
    modes = [(module, module.training) for module in model.modules()]
    saved = {name: tensor.to("cpu", copy=True) for name, tensor in tensors.items()}
    model.eval()
    try:
        yield
    finally:
        for name, tensor in tensors.items():
            tensor.copy_(saved[name])
        for module, is_training in modes:
            module.training = is_training
