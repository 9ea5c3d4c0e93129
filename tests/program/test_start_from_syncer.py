"""Sites of the default method come and go at any step, as the syncer has the run's model."""

import json
from collections import Counter
from pathlib import Path

import pytest

from harnesses.order_scenarios import H, Sites
from harnesses.order_site import BATCH
from harnesses.tiers import scheduled

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.usefixtures("warm_python")]


@pytest.mark.parametrize("ranks", [1, *scheduled(2)])
def test_a_site_reaches_its_loop_while_the_other_does_no_step(tmp_path: Path, ranks: int) -> None:
    with Sites(tmp_path, "recommended", ranks=ranks) as sites:
        sites.begin(2)
        for step in (1, 22):  # in the first round, and in a later one
            sites.train_to(step)
            sites.gate(0)  # where the restarted site will hold
            for process in sites.living.pop(1).values():
                process.kill()
            before = len(sites.trained(0))
            sites.start(1)
            sites.train_to(0)
            assert len(sites.trained(0)) == before
        sites.end()
        assert "the syncers' state, with its own optimizer state" in sites.output()
        assert sites.weights(0) == sites.weights(1)
        sites.check(repeats_max=2 * 22 * BATCH)


def test_a_run_resumes_with_other_workers_and_inner_steps(tmp_path: Path) -> None:
    with Sites(tmp_path, "recommended") as sites:

        def begin(workers: int, inner_steps: int) -> None:
            sites.method = f"recommended:inner_steps={inner_steps}"
            sites.gate(0)
            sites.begin(workers)
            sites.train_to(0)

        begin(2, H)
        sites.train_to(22)
        sites.stop()
        of_absent = sites.trained(1)
        begin(1, 30)
        sites.train_to(90)
        sites.stop()
        begin(3, 7)
        sites.end()
        # Site 0 may have stopped before the other's last merge, and then trains those steps again.
        repeated = sites.repeated()
        assert repeated == Counter(of_absent[::-1][: repeated.total()])
        sites.check(repeats_max=len(of_absent))
        # One site's last round may have a single batch.
        summaries = tmp_path.glob("run/worker-*/summary.json")
        losses = [json.loads(path.read_text())["train_loss"] for path in summaries]
        assert sites.trained(2) and sum(losses) / len(losses) < 0.2  # from about 1
        assert "starts again from" not in sites.output()  # the syncer has kept its merges
