"""The data order between real processes; `tests/stress/data_order.py` has more cases."""

import pytest

from harnesses import order_scenarios

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("warm_python")]


def test_a_kill_an_empty_disk_and_a_resize_skip_no_example(tmp_path):
    assert order_scenarios.failures(tmp_path, "factored_gossip").startswith("0 skipped")
