"""A process that exchanges data may open as many connections as its system allows."""

import resource
import sys

import pytest

from gossamer.cluster.transport.ends import DataEnds
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the hard limit may be infinite")
def test_workers_and_ranks_raise_their_limit_of_open_files() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard - 1, hard))
    try:
        DataEnds(None, Limits(), RateLimiter(None), RateLimiter(None))
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
