"""The measurement of whether a micro-batch's examples affect each other."""

import copy
import json
import random
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset

from gossamer.program.loaders.batch_division import ENOUGH_EXAMPLES
from gossamer.program.loaders.coupling import TrainingPass, micro_batch_limit
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.program.trainer_data import TrainerData

BATCH = 16
WIDTH = 8


def rows(count=4 * BATCH):
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(count, WIDTH, generator=generator)
    return list(zip(inputs, torch.randint(WIDTH, (count,), generator=generator), strict=True))


def network(*middle):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, 32), *middle, nn.Tanh(), nn.Linear(32, WIDTH))


def classifying(model, batch, **options):
    return functional.cross_entropy(model(batch[0]), batch[1], **options)


def contrastive(model, batch):
    scores = model(batch[0]) @ model(batch[0].flip(1)).T
    return functional.cross_entropy(scores, torch.arange(len(scores)))


def denoising(model, batch):
    noise = torch.randn_like(batch[0])
    level = torch.randint(1, 10, (len(noise), 1)) * torch.rand(len(noise), 1)
    return functional.mse_loss(model(batch[0] + level * noise), noise)


def recomputed(model, batch):
    outputs = checkpoint(model, batch[0].requires_grad_(), use_reentrant=True)
    return functional.cross_entropy(outputs, batch[1])


def in_half_precision(loss, model, batch):
    with torch.autocast("cpu", torch.bfloat16):
        return loss(model, batch)


class Attending(nn.Module):
    """Attention within each example, or by mistake across the batch."""

    def __init__(self, *, batch_first):
        super().__init__()
        self.layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.3, batch_first=batch_first)

    def forward(self, inputs):
        return self.layer(inputs.view(-1, 4, 8)).flatten(1)


def limit_of(model, loss=classifying, loader=None, wanted=4):
    training = TrainingPass(model, lambda batch: loss(model, batch).backward())
    user = UserLoader(DataLoader(rows(), BATCH, shuffle=True) if loader is None else loader)
    return micro_batch_limit(user, training, wanted)


@pytest.mark.parametrize(
    ("middle", "loss"),
    [
        (nn.LayerNorm(32), classifying),
        (nn.Dropout(0.5), classifying),
        (nn.BatchNorm1d(32).eval(), classifying),
        (Attending(batch_first=True), classifying),
        (nn.Identity(), partial(classifying, reduction="sum")),
        (nn.Identity(), denoising),
        (nn.Dropout(0.5), recomputed),
        (Attending(batch_first=True), partial(in_half_precision, classifying)),
    ],
)
@pytest.mark.parametrize("wanted", [1, 3, 12])
def test_independent_examples_may_be_divided_whatever_the_randomness(middle, loss, wanted):
    limit = limit_of(network(middle), loss, wanted=wanted)
    assert (limit.least, limit.reason) == (1, "")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("middle", "loss"),
    [
        (nn.BatchNorm1d(32), classifying),
        (nn.BatchNorm1d(32, track_running_stats=False).eval(), classifying),
        (Attending(batch_first=False), classifying),
        (nn.Dropout(0.1), contrastive),
        (nn.BatchNorm1d(32), partial(in_half_precision, classifying)),
        (nn.Identity(), partial(in_half_precision, contrastive)),
    ],
)
@pytest.mark.parametrize("size", [BATCH, 512])
def test_examples_that_affect_each_other_keep_the_micro_batch_whole(middle, loss, size):
    limit = limit_of(network(middle), loss, DataLoader(rows(size), size), wanted=size // 2)
    assert (limit.least, limit.is_measured) == (size, True)


def test_a_small_contrastive_term_is_not_taken_for_rounding():
    def loss(model, batch):
        return classifying(model, batch) + 0.02 * contrastive(model, batch)

    assert limit_of(network(), loss).least > 1


def test_a_collator_that_mixes_examples_keeps_it_whole_too():
    def mixing(examples):
        inputs, labels = torch.utils.data.default_collate(examples)
        return inputs + inputs.roll(1, 0), labels

    assert limit_of(network(), loader=DataLoader(rows(), BATCH, collate_fn=mixing)).least == BATCH


def test_a_mean_over_a_varying_count_keeps_enough_examples():
    weighted = partial(classifying, weight=torch.arange(1.0, WIDTH + 1) ** 2)
    assert limit_of(network(), weighted).least == ENOUGH_EXAMPLES


class Rows(IterableDataset):
    def __iter__(self):
        return iter(rows())


@pytest.mark.parametrize(("middle", "least"), [(nn.Identity(), 1), (nn.BatchNorm1d(32), BATCH)])
def test_a_stream_is_measured_too(middle, least):
    limit = limit_of(network(middle), loader=DataLoader(Rows(), BATCH))
    assert (limit.least, limit.is_measured) == (least, True)


def test_the_measurement_leaves_no_trace():
    model = network(nn.BatchNorm1d(32), nn.Dropout())
    model.losses = []

    def noting(model, batch):
        model.losses.append(random.random())
        return classifying(model, batch)

    before = copy.deepcopy(model.state_dict())
    generators = torch.get_rng_state(), random.getstate()
    assert limit_of(model, noting).is_measured
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert not model.losses and all(parameter.grad is None for parameter in model.parameters())
    assert torch.equal(torch.get_rng_state(), generators[0]) and random.getstate() == generators[1]


def test_a_collator_that_changes_its_examples_leaves_the_dataset_alone():
    def shifting(examples):
        for example in examples:
            example["label"] = (example["label"] + 1) % WIDTH
        return torch.utils.data.default_collate([tuple(each.values()) for each in examples])

    dataset = [{"input": inputs, "label": label} for inputs, label in rows()]
    limit = limit_of(network(), loader=DataLoader(dataset, BATCH, collate_fn=shifting))
    assert [example["label"] for example in dataset] == [label for _, label in rows()]
    assert (limit.least, limit.is_measured) == (1, True)


def of_fixed_size(model, batch):
    return model(batch[0]).view(BATCH, WIDTH).square().mean()


def clamping(model, batch):
    model[0].weight.data.clamp_(-0.01, 0.01)
    return classifying(model, batch)


@pytest.mark.parametrize(
    ("loss", "reason"),
    [
        (of_fixed_size, "raised RuntimeError"),
        (clamping, "change its state"),
        (lambda model, batch: 0 * classifying(model, batch), "gradient is zero"),
    ],
)
def test_what_cannot_be_measured_stays_whole(loss, reason):
    model = network()
    limit = limit_of(model, loss)
    assert (limit.least, limit.is_measured) == (BATCH, False) and reason in limit.reason
    assert torch.equal(model[0].weight, network()[0].weight)


def test_an_optimizer_within_the_backward_pass_sees_no_trial():
    model = network()
    steps = []
    model[0].weight.register_post_accumulate_grad_hook(steps.append)
    assert not limit_of(model).is_measured and not steps


def test_a_sites_ranks_take_the_strictest_of_their_limits():
    def of_all_ranks(own):
        other = json.loads(json.dumps(own)) | {"least": BATCH}
        return [own, other]

    model = network()
    data = TrainerData(SimpleNamespace(sites=SimpleNamespace(of_all_ranks=of_all_ranks)), None)
    training = TrainingPass(model, lambda batch: classifying(model, batch).backward())
    limit = data._micro_batch_limit(UserLoader(DataLoader(rows(), BATCH)), training, 4)
    assert limit.least == BATCH
