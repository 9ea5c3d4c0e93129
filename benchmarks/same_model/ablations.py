"""The default method without each of its rules, on four sites.

    python benchmarks/same_model/ablations.py --show
    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/ablations.py --results NEW_FOLDER

Each rule is patched out of the package. A cell is the mean rise in the loss without it, over runs
with equal seeds. It is bold if the loss rises with each of three seeds. The stored runs had two
rules more, extrapolation and momentum for whole batches, so new ones need a folder of their own.
The other options are those of `table.py`. All cells take many hours, and `--cases` chooses a part.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import mean
from typing import Any
from unittest.mock import patch

from results import RESULTS, SEEDS, Results
from runs import DEFAULT, Run
from table import option_parser, print_head, print_row

from gossamer.comm.codec.partial import factors
from gossamer.decoupled.default import learner
from gossamer.decoupled.merging import outer_step, rounding
from gossamer.decoupled.merging.relearning import Relearning
from gossamer.methods import DecoupledDiLoCo
from gossamer.methods.auto_outer import OuterMethod
from gossamer.training.engine import Engine

STORED = RESULTS.with_name("ablations")
BASELINE = "baseline"
WITHOUT: dict[str, AbstractContextManager[Any]] = {
    "held_peak": patch.object(DecoupledDiLoCo, "always_scales", OuterMethod.always_scales),
    "whole_batch_clipping": patch.object(Engine, "_divided_steps", lambda *_: None),
    "partial_merges": patch.object(DecoupledDiLoCo, "has_partial_merges", new=False),
    "several_terms": patch.object(factors, "_TERMS_MAX", 1),
    "momentum": patch.object(outer_step, "rarity", lambda *_: 0.0),
    "earlier_momentum": patch.object(outer_step, "_NOISY_RARE_STEPS", 24),
    "lower_rate": patch.object(outer_step, "rate_for_momentum", lambda _: 1.0),
    "relearning": patch.object(Relearning, "share", 0.0),
    "last_merge_in_int8": patch.object(learner, "deserves_precision", return_value=False),
    "last_merges_scale": patch.object(rounding, "unshortened", lambda usual: usual),
}

_LINKS = {"200M": "F", "1G": "C", "2G": "2000 Mbit/s"}


def _case(task: str, case: str, *, rate: float = 1, epochs: float = 1) -> Run:
    return Run(task, 4, DEFAULT, rate, epochs, case)


def _on_links(task: str, *links: str, rate: float = 1) -> dict[str, Run]:
    return {f"{task},{link}": _case(task, _LINKS[link], rate=rate) for link in links}


CASES = {
    **_on_links("bert_w128", "200M", "1G", "2G"),
    **_on_links("scratch_w128", "200M", "1G", rate=0.5),
    **_on_links("tied_w128", "200M", "1G", "2G"),
    **_on_links("long_w128", "200M", "1G"),
    **_on_links("minilm_w384", "200M", "2G"),
    **_on_links("regression_1", "200M"),
    **_on_links("regression_2", "200M"),
    "gans,200M,whole": _case("gans", "constant on F"),
    "bert_w128,1G,whole,x4": _case("bert_w128", "whole batch on C", epochs=4),
    "scratch_w128,200M,whole,x4": _case("scratch_w128", "whole batch on F", rate=0.5, epochs=4),
    "transformer_64,200M,whole": _case("transformer_64", "whole batch on F", rate=0.5),
    "transformer_64,200M,whole,x8": _case("transformer_64", "whole batch on F", rate=0.5, epochs=8),
}


@dataclass(frozen=True)
class Ablations:
    """The losses in a folder, which has a file of `Results` for the baseline and for each rule."""

    folder: Path
    seeds: Sequence[int]
    trains: bool

    def losses(self, run: Run, without: str = BASELINE) -> dict[int, float]:
        """Return a run's losses by seed."""
        results = Results(self.folder / f"{without}.jsonl", self.trains)
        with WITHOUT.get(without, nullcontext()):
            scores = {seed: results.score(replace(run, seed=seed)) for seed in self.seeds}
        return {seed: score["loss"] for seed, score in scores.items() if score}

    def baseline(self, run: Run) -> str:
        return _text(list(self.losses(run).values()), ".3f")

    def rise(self, run: Run, rule: str) -> str:
        before = self.losses(run)
        after = self.losses(run, rule)
        rises = [after[seed] - before[seed] for seed in after if seed in before]
        text = _text(rises, "+z.3f")
        return f"**{text}**" if len(rises) >= len(SEEDS) and min(rises) > 0 else text


def _text(values: Sequence[float], form: str) -> str:
    """Return the mean, with the number of seeds unless it is three."""
    if not values:
        return ""
    count = "" if len(values) == len(SEEDS) else f" ({len(values)})"
    return format(mean(values), form) + count


def main() -> None:
    parser = option_parser(__doc__, [])
    parser.add_argument("--rules", nargs="+", choices=WITHOUT, default=list(WITHOUT))
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.set_defaults(results=STORED)
    options = parser.parse_args()
    if not options.show:
        if options.results.resolve() == STORED.resolve():
            parser.error("the stored runs have another baseline; give --results with a new folder")
        options.results.mkdir(exist_ok=True)
    ablations = Ablations(options.results, options.seeds, trains=not options.show)
    print_head("case", "loss", *(rule.replace("_", " ") for rule in options.rules))
    for name in options.cases:
        run = CASES[name]
        if run.task in options.tasks or not options.tasks:
            rises = [ablations.rise(run, rule) for rule in options.rules]
            print_row(name.replace(",", ", "), ablations.baseline(run), *rises)


if __name__ == "__main__":
    main()
