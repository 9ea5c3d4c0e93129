"""The data order between real processes; `tests/stress/data_order.py` has more cases."""

import pytest

from harnesses import order_scenarios
from harnesses.tiers import scheduled

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("warm_python")]


@pytest.mark.extended
@pytest.mark.parametrize("method", ["recommended", *scheduled("factored_gossip")])
def test_a_kill_an_empty_disk_and_a_resize_skip_no_example(tmp_path, method):
    assert order_scenarios.failures(tmp_path, method).startswith("0 skipped")


@pytest.mark.scheduled
@pytest.mark.parametrize("method", ["diloco", *order_scenarios.SYSTEMS[:-1]])
@pytest.mark.parametrize("scenario", [order_scenarios.elastic, order_scenarios.elastic_resumed])
def test_a_run_that_grows_and_shrinks_skips_no_example(tmp_path, scenario, method):
    assert scenario(tmp_path, method).startswith("0 skipped")
