"""The first code that runs on a host: it lets Python import the sources that the launcher sent."""

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType


class _SentModules(MetaPathFinder, Loader):
    def __init__(self, sources: dict[str, str]) -> None:
        self._sources = sources

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        is_package = any(other.startswith(f"{name}.") for other in self._sources)
        if is_package or name in self._sources:
            return ModuleSpec(name, self, is_package=is_package)
        return None

    def exec_module(self, module: ModuleType) -> None:
        source = self._sources.get(module.__name__, "")
        exec(compile(source, module.__name__, "exec"), vars(module))


def run_agent(sources: dict[str, str]) -> None:
    """Run the agent from these sources, by their modules' names, whatever is installed."""
    sys.meta_path.insert(0, _SentModules(sources))
    import_module("gossamer.launch.ssh.host.agent").main()
