"""Every transport keeps the rules of `runtime.messaging.transport` and of `decoupled.letters`."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from gossamer.cluster.net.certs import issue
from gossamer.cluster.transport.limits import Limits
from gossamer.testing.namespaces import missing
from harnesses import warm_python
from harnesses.conformance.checks import CHECKS
from harnesses.conformance.harness import Harness, LetterHarness
from harnesses.conformance.letters import LETTER_CHECKS
from harnesses.conformance.loopback import KEEPALIVE_S, LoopbackHarness
from harnesses.conformance.namespaced import NamespaceHarness, namespaced
from harnesses.conformance.simulated import SimHarness
from harnesses.tiers import scheduled

pytestmark = pytest.mark.extended


@pytest.fixture(scope="session")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("certs")
    issue(folder, 3)
    return folder


@pytest.fixture(scope="session")
def between_namespaces(certs: Path) -> Iterator[NamespaceHarness]:
    reason = missing()
    if reason is not None:
        pytest.skip(reason)
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", warm_python.program())
            harness = stack.enter_context(namespaced(3, certs))
        yield harness


WORLDS = (
    "simulated",
    "simulated with latency",
    *scheduled("loopback"),
    "loopback with TLS",
    "data path with TLS",
    pytest.param("namespaces with TLS", marks=pytest.mark.processes),
)


MANY_MESSAGES = (
    "messages_arrive_whole", "large_payloads_arrive_whole", "send_returns_at_once",
    "untaken_messages_block_nobody", "letters_arrive_whole",
)  # fmt: skip


def loopback(
    check: Callable[..., None], certs: Path | None, chunked_max: float = Limits.chunked_max
) -> LoopbackHarness:
    """Return a harness; among many messages a busy machine is silent for longer than a second."""
    keepalive_s = 30.0 if check.__name__ in MANY_MESSAGES else KEEPALIVE_S
    return LoopbackHarness(
        certs, Limits(keepalive=keepalive_s, untaken_max=500_000.0, chunked_max=chunked_max)
    )


@pytest.fixture(params=WORLDS)
def harness(
    request: pytest.FixtureRequest, check: Callable[[Harness], None], certs: Path
) -> Harness:
    if request.param == "namespaces with TLS":
        between: NamespaceHarness = request.getfixturevalue("between_namespaces")
        return between
    if request.param == "loopback":
        return loopback(check, None)
    if request.param == "loopback with TLS":
        return loopback(check, certs)
    if request.param == "data path with TLS":
        return loopback(check, certs, chunked_max=0)
    return SimHarness(latency_s=0.02 if "latency" in request.param else 0.0)


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_the_rules_hold(check: Callable[[Harness], None], harness: Harness) -> None:
    check(harness)


@pytest.mark.parametrize("check", LETTER_CHECKS, ids=lambda check: check.__name__)
@pytest.mark.parametrize(
    "world", ["simulated", "simulated with latency", "loopback with TLS", "data path with TLS"]
)
def test_the_rules_of_letters_hold(
    check: Callable[[LetterHarness], None], world: str, certs: Path
) -> None:
    if world == "loopback with TLS":
        check(loopback(check, certs))
    elif world == "data path with TLS":
        check(loopback(check, certs, chunked_max=0))
    else:
        check(SimHarness(latency_s=0.02 if "latency" in world else 0.0))
