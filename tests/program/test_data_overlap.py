"""Trainers whose data differ are refused only if these are copies of one dataset."""

import random

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

from gossamer.cluster.coordinator.agreements.declarations import check_overlap
from gossamer.program.loaders.comparison import Marker, drawn_contents
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.runtime.membership.protocol import MARKED, DataMarks, Declaration, Stage
from gossamer.runtime.membership.spec import EventRefused


def is_refused(drawn, *, counts_epochs=True):
    """Return the coordinator's verdict on two sites' results of `drawn_contents`."""
    markers = Marker(), Marker()
    sites = []
    for worker, (contents, size) in enumerate(drawn):
        own, partner = markers[worker], markers[1 - worker].public_key
        by_partner = {partner: own.marks(contents, partner)}
        marks = DataMarks(size=size, counts_epochs=counts_epochs, by_partner=by_partner)
        sites.append(
            Declaration(worker=worker, stage=Stage.OVERLAP, key=own.public_key, marks=marks)
        )
    try:
        check_overlap(sites)
    except EventRefused:
        return True
    return False


def drawn_from(*datasets):
    loaders = (UserLoader(DataLoader(data, 4)) for data in datasets)
    return [drawn_contents(loader, site) for site, loader in enumerate(loaders)]


def split(rows, site, share=0.9):
    return random.Random(100 + site).sample(rows, round(share * len(rows)))


def packed(documents):
    tokens = [token for document in documents for token in document]
    return [{"input_ids": tokens[at : at + 256]} for at in range(0, len(tokens) - 255, 256)]


class Augmented(TensorDataset):
    def __getitem__(self, index):
        image, label = super().__getitem__(index)
        return image + torch.randn_like(image), label


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


_draws = random.Random(0)
DOCUMENTS = [_draws.choices(range(5000), k=_draws.randint(20, 200)) for _ in range(300)]
PROMPT = _draws.choices(range(5000), k=400)
IMAGES = Augmented(torch.arange(300.0)[:, None].expand(300, 4), torch.arange(300) % 3)
FORMS = {
    "texts": lambda rows: [{"text": f"row {row}", "label": row % 2} for row in rows],
    "augmented images": lambda rows: Subset(IMAGES, rows),
    "packed tokens": lambda rows: packed(DOCUMENTS[row] for row in rows),
    "a long prompt": lambda rows: [{"input_ids": [*PROMPT, row]} for row in rows],
    "a stream": Stream,
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_other_splits_are_refused_and_own_data_of_equal_size_are_not(form):
    rows = list(range(300))
    assert is_refused(drawn_from(*(form(split(rows, site)) for site in range(2))))
    assert not is_refused(drawn_from(form(rows[::2]), form(rows[1::2])))


def test_another_order_is_refused_only_if_epochs_are_counted():
    drawn = drawn_from(range(100), range(99, -1, -1))
    assert is_refused(drawn) and not is_refused(drawn, counts_epochs=False)
    assert is_refused(drawn_from(range(100), range(100, 0, -1)), counts_epochs=False)


def test_own_data_may_have_a_common_part():
    assert not is_refused(drawn_from(range(100), range(75, 175)))


def test_examples_that_look_alike_are_judged_by_their_number():
    assert is_refused(drawn_from([0, 1] * 50, [1, 0] * 50))
    assert not is_refused(drawn_from([0, 1] * 50, [1, 0] * 60))
    assert not is_refused(drawn_from([0, 1] * 50, [2, 3] * 50))


@pytest.mark.parametrize("has_copies", [True, False])
def test_samples_suffice_for_a_million_examples_with_common_phrases(has_copies):
    def drawn(site):
        first = site * (10**5 if has_copies else 10**6)
        rows = random.Random(site).sample(range(first, first + 10**6), MARKED)
        phrases = (random.Random(row).randrange(150) if row % 100 == 0 else None for row in rows)
        pairs = zip(rows, phrases, strict=True)
        return [f"row {row}" if n is None else f"phrase {n}" for row, n in pairs], 10**6

    assert is_refused([drawn(0), drawn(1)]) == has_copies


def test_marks_need_the_private_key_of_one_of_the_two_sites():
    first, second, guesser = Marker(), Marker(), Marker()
    marks = first.marks(["a diagnosis"], second.public_key)
    assert marks == second.marks(["a diagnosis"], first.public_key)
    assert marks not in [guesser.marks(["a diagnosis"], own.public_key) for own in (first, second)]
