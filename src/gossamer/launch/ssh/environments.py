"""The choice of each host's environment: its own Python, that of --setup, or the project's."""

import base64
import shutil

from gossamer.errors import RunFailed
from gossamer.launch.ssh import requirements, tools
from gossamer.launch.ssh.host import environment, project
from gossamer.launch.ssh.host.installation import Installation
from gossamer.launch.ssh.login import ACTIVATE_ADVICE, ConnectionLost
from gossamer.launch.ssh.node import Node
from gossamer.launch.ssh.own_wheel import own_wheel, pip_wheel
from gossamer.notices import notify


def give(node: Node, *, is_first: bool) -> None:
    """Give a node its environment, which its host makes if it has none. Raises `RunFailed`.

    Args:
        is_first: of its host's nodes; the others have nothing new to tell the user.
    """
    if node.record.setup is None:
        _give_projects(node, is_first=is_first)
    else:
        _give_set_up(node, is_first=is_first)


def _give_set_up(node: Node, *, is_first: bool) -> None:
    assert node.about
    setup = _setup_of(node)
    if requirements.pins_older_python(node.record.directory):
        setup["variables"].setdefault("UV_PYTHON", node.about["python"])
    if _reuses(node, setup, is_first=is_first):
        return
    notify("setup", f"{node.host}: making the environment; {_log_of(node)}", severity="info")
    if not node.about["has_torch"]:
        notify(
            "no_torch",
            f"{node.host}: its Python has no PyTorch, so pip installs one, which may not fit the "
            f"driver; leave out --setup, or if another Python there has it, {ACTIVATE_ADVICE}",
        )
    if "uv" in setup["command"].split() and not node.call_host(shutil.which, "uv"):
        tools.give_uv(node)
    node.call(environment.make, setup, _wheels())


def _give_projects(node: Node, *, is_first: bool) -> None:
    assert node.about
    needs = node.call(project.needs_of_copy, node.site_name)
    lack = requirements.lack_of(node, needs)
    if lack is None:
        node.call(environment.use_own)
        return
    ours = requirements.of_gossamer(needs, node.record)
    is_allowed = requirements.allows(needs, node.about["python_version"])
    setup = _setup_of(node)
    setup["installation"] = Installation(
        lines=ours, python=None if is_allowed else requirements.python_for(needs)
    )
    if _reuses(node, setup, is_first=is_first):
        return
    named = f" and the packages of {' and '.join(needs['files'])}"
    if not needs["files"]:
        named = f"{' with the extra hf' * node.record.attach}, as the folder names no packages"
    text = f"{node.host}: its Python {lack}; installing Gossamer{named}; {_log_of(node)}"
    notify("setup", text, severity="info")
    if requirements.can_keep_pytorch(node, needs, ours):
        if _failure_of(node, setup) is None:
            return
        text = f"{node.host}: pip cannot install that beside its PyTorch; trying without it"
        notify("setup_repeated", text, severity="info")
    tools.give_uv(node)
    failure = _failure_of(node, setup, by_uv=True)
    if failure is not None:
        raise tools.DownloadFailed(f"{failure}. Its Python {node.about['python_version']} {lack}")


def _failure_of(node: Node, setup: environment.Setup, *, by_uv: bool = False) -> str | None:
    try:
        node.call(environment.make, setup, _wheels(with_pip=not by_uv), by_uv)
    except ConnectionLost:
        raise
    except RunFailed as error:
        return str(error)
    return None


def _setup_of(node: Node) -> environment.Setup:
    return environment.Setup(
        command=node.record.setup or "",
        site=node.site_name,
        wheel_name=own_wheel().name,
        variables=node.record.passed_variables(),
    )


def _reuses(node: Node, setup: environment.Setup, *, is_first: bool) -> bool:
    is_ready = node.call(environment.reuse, setup)
    if is_ready and is_first:
        notify("setup_reused", f"{node.host}: reusing its environment", severity="info")
    return is_ready


def _log_of(node: Node) -> str:
    assert node.about
    return f"its log is {node.about['root']}/{node.record.remote}/{node.site_name}/setup.log"


def _wheels(*, with_pip: bool = True) -> dict[str, str]:
    wheels = filter(None, [own_wheel(), pip_wheel() if with_pip else None])
    return {wheel.name: base64.b64encode(wheel.content).decode() for wheel in wheels}
