"""The model's tensor of which each tensor of a new EMA is a copy.

An EMA need not have the model's names, and many initial values are equal, such as all norms' ones.
But it has the model's order, so each tensor is sought after the original of the one before.
"""

from collections.abc import Collection, Mapping
from itertools import chain, pairwise

from torch import Tensor, nn

from gossamer.program.ranks.site import named_parameters
from gossamer.program.state.models import Sample, apart_from, samples_of
from gossamer.training.layout import plain_name


def named_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's parameters and buffers, in the order of a state dict."""
    parameters = named_parameters(model)
    tensors: dict[str, Tensor] = {}
    for prefix, module in model.named_modules(remove_duplicate=False):
        own = module.named_parameters(prefix, recurse=False)
        for name, tensor in chain(own, module.named_buffers(prefix, recurse=False)):
            tensors[plain_name(name)] = tensor
    return tensors | parameters


def origins_of(
    ema: Mapping[str, Tensor], model: nn.Module, trained: Collection[str]
) -> dict[str, str]:
    """Map the names of an EMA's tensors to those of the model's parameters and buffers."""
    copies = samples_of(ema)
    of_all = samples_of(apart_from(named_tensors(model), ema.values()))
    of_trained = {name: sample for name, sample in of_all.items() if name in trained}
    alignments = _aligned(copies, of_trained), _aligned(copies, of_all)
    _, pairs = max(alignments, key=lambda alignment: (alignment[0], len(alignment[1])))
    return pairs


def _aligned(
    copies: Mapping[str, Sample], originals: Mapping[str, Sample]
) -> tuple[int, dict[str, str]]:
    """Return how many copies directly follow each other among the originals, and all pairs."""
    names = list(originals)
    places: dict[str, int] = {}
    start = 0
    for name, sample in copies.items():
        for place in chain(range(start, len(names)), range(start)):
            if sample.matches(originals[names[place]]):
                places[name] = place
                start = place + 1
                break
    in_order = sum(after == before + 1 for before, after in pairwise(places.values()))
    return in_order, {name: names[place] for name, place in places.items()}
