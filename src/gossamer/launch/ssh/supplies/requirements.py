"""Whether a project can run beside Gossamer, and whether a host's Python has what it needs."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

from gossamer import __version__
from gossamer.errors import ConfigError
from gossamer.launch.ssh.connection.node import Node
from gossamer.launch.ssh.connection.python_search import OLDEST, VERSIONS
from gossamer.launch.ssh.host import environment, host_packages, project
from gossamer.launch.ssh.host.project import Needs
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.supplies import own_wheel

_UPPER_BOUNDS = ("<", "<=", "==", "~=")
_OPTION_WITHOUT_PACKAGES = re.compile(r"-[ifc]|--(?!editable|requirement)")


def check_project(record: HostsRecord) -> Needs:
    """Return the working folder's needs. Raises `ConfigError` if no host could meet them."""
    try:
        needs = project.needs_of(record.directory)
    except OSError as error:
        raise ConfigError(f"the project's packages cannot be read: {error}") from None
    python = python_for(needs)
    if record.setup is not None:  # which may not use these files
        return needs
    extras = ["cluster", *needs["extras"], *["hf"] * record.attach]
    ours = {each.name: each for each in map(Requirement, own_wheel.requirements(extras))}
    lines = [*needs["lines"], *needs["constraints"]]
    theirs = list(_requirements_in(lines, _markers(python, "x86_64")))
    theirs += [Requirement(f"{name}=={each[-1]}") for name, each in needs["locked"].items()]
    conflicts = {
        name: (their, ours[name])
        for their in theirs
        if (name := canonicalize_name(their.name)) in ours and _is_older(their, ours[name])
    }
    if conflicts:
        named, needed = (
            ", ".join(map(str, side)) for side in zip(*conflicts.values(), strict=True)
        )
        relock = " and run `uv lock --upgrade`" if needs["locked"] else ""
        raise ConfigError(
            f"{' or '.join(needs['files'])} asks for {named}, but Gossamer on Python {python} "
            f"needs {needed}; allow those versions{relock}, or install the packages with --setup"
        )
    return needs


def python_for(needs: Needs) -> str:
    """Return the oldest Python of Gossamer that a project allows. Raises `ConfigError`."""
    for version in VERSIONS:
        if any(allows(needs, f"{version}.{patch}") for patch in (0, 99)):
            return version
    raise ConfigError(
        f'pyproject.toml has requires-python = "{needs["python"]}", but Gossamer needs Python '
        f"{OLDEST} or newer; allow that version, and check that your program runs on it"
    )


def allows(needs: Needs, python: str) -> bool:
    """Return whether a project allows a version of Python. Raises `ConfigError`."""
    try:
        return SpecifierSet(needs["python"]).contains(python.rstrip("+"), prereleases=True)
    except InvalidSpecifier:
        problem = f'pyproject.toml has requires-python = "{needs["python"]}"'
        raise ConfigError(f'{problem}; give versions, as in ">={OLDEST}"') from None


def of_gossamer(needs: Needs, record: HostsRecord) -> list[str]:
    """Return the requirements of Gossamer with the extras that a run needs."""
    is_bare_trainer = record.attach and not needs["files"]
    return own_wheel.requirements(["cluster", *needs["extras"], *["hf"] * is_bare_trainer])


def lack_of(node: Node, needs: Needs) -> str | None:
    """Return why a host's own Python does not serve a project, such as "lacks peft"; else None."""
    assert node.about
    if not allows(needs, node.about["python_version"]):
        return f"is not {needs['python']}"
    release = node.call_host(environment.release)
    if release != __version__:
        return "lacks Gossamer" if release is None else f"has Gossamer {release}"
    lines = [line for line in needs["lines"] if not _OPTION_WITHOUT_PACKAGES.match(line)]
    unnamed = [line for line in lines if _parsed(line) is None]
    if unnamed:  # a path or an address, of which only its build tells the package
        return f"may lack {unnamed[0]}"
    markers = _markers(node.about["python_version"], node.about["machine"])
    forks = set(map(canonicalize_name, needs["forks"]))
    for each in _requirements_in(lines, markers):
        if each.url or canonicalize_name(each.name) in forks:  # whose version may be a release's
            return f"may lack {each}"
    if needs["extras"]:
        lines += own_wheel.requirements(needs["extras"])
    constraints = list(_requirements_in(needs["constraints"], markers))
    return (
        _first_unmet(node, lines)
        or _first_excluded(node, constraints)
        or _first_unlocked(node, needs["locked"])
    )


def can_keep_pytorch(node: Node, needs: Needs, ours: list[str]) -> bool:
    """Return whether pip can install a project's packages beside the host's own PyTorch."""
    assert node.about
    has_hashes = any("--hash" in line for line in needs["lines"])  # pip would want them for all
    if needs["is_for_uv"] or has_hashes or not allows(needs, node.about["python_version"]):
        return False
    parsed = ((line, _parsed(line)) for line in [*needs["lines"], *ours])
    lines = [line for line, each in parsed if each and each.name.lower() == "torch"]
    return _first_unmet(node, lines) is None


def pins_older_python(directory: Path) -> bool:
    """Return whether .python-version would make uv choose a Python on which Gossamer fails."""
    path = directory / ".python-version"
    pin = path.read_text("utf-8", "replace").strip() if path.is_file() else ""
    minor = ".".join(pin.split(".")[:2])
    return minor.startswith("3.") and minor not in VERSIONS


def _first_unmet(node: Node, lines: list[str]) -> str | None:
    assert node.about
    markers = _markers(node.about["python_version"], node.about["machine"])
    wanted = set(_requirements_in(lines, markers))
    seen: set[Requirement] = set()
    while wanted:
        seen |= wanted
        installed = node.call_host(host_packages.describe, [each.name for each in wanted])
        further: set[Requirement] = set()
        for each in sorted(wanted, key=str):
            found = installed.get(each.name)
            if found is None:
                return f"lacks {each.name}"
            if not each.specifier.contains(found["version"], prereleases=True):
                return f"has {each.name} {found['version']}, not {each.specifier}"
            # Only what extras add: working environments often break some package's other bounds.
            usual = set(_requirements_in(found["requires"], markers))
            for extra in each.extras:
                further |= {
                    *_requirements_in(found["requires"], markers | {"extra": extra})
                } - usual
        wanted = further - seen
    return None


def _first_excluded(node: Node, constraints: list[Requirement]) -> str | None:
    names = [each.name for each in constraints]
    installed = node.call_host(host_packages.describe, names) if names else {}
    for each in constraints:
        found = installed.get(each.name)
        if found and not each.specifier.contains(found["version"], prereleases=True):
            return f"has {each.name} {found['version']}, not {each.specifier}"
    return None


def _first_unlocked(node: Node, locked: dict[str, list[str]]) -> str | None:
    installed = node.call_host(host_packages.describe, list(locked)) if locked else {}
    for name, found in installed.items():
        versions = [version.partition("+")[0] for version in locked[name]]
        if name != "gossamer" and found["version"].partition("+")[0] not in versions:
            return f"has {name} {found['version']}, not {versions[-1]}"
    return None


def _requirements_in(lines: list[str], markers: Mapping[str, str]) -> Iterator[Requirement]:
    for each in filter(None, map(_parsed, lines)):
        if each.marker is None or each.marker.evaluate(dict(markers)):
            each.marker = None
            yield each


def _parsed(line: str) -> Requirement | None:
    try:
        return Requirement(line.partition(" --")[0])
    except InvalidRequirement:
        return None


def _markers(python: str, machine: str) -> dict[str, str]:
    return {
        "python_version": ".".join(python.split(".")[:2]),
        "python_full_version": python,
        "platform_machine": machine,
        "platform_system": "Linux",
        "sys_platform": "linux",
    }


def _is_older(theirs: Requirement, ours: Requirement) -> bool:
    """Return whether a requirement allows only versions below our lower bound."""
    return any(
        not upper.contains(lower.version)
        and Version(upper.version.removesuffix(".*")) <= Version(lower.version)
        for lower in ours.specifier
        for upper in theirs.specifier
        if lower.operator == ">=" and upper.operator in _UPPER_BOUNDS
    )
