"""The start-up hook of `--attach`, which Python runs in each process of the user's program.

It waits for the import of the Trainer, so that launchers and other tools load nothing more.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType


class _TrainerFinder:
    """An import hook that attaches to `transformers.Trainer` once its module has run."""

    _is_searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name != "transformers.trainer" or self._is_searching:
            return None
        self._is_searching = True  # the other finders do the work
        try:
            spec = find_spec(name)
        finally:
            self._is_searching = False
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_attach(module: ModuleType) -> None:
            execute(module)
            if find_spec("gossamer") is None:
                sys.stderr.write(f"error: --attach: install Gossamer for {sys.executable} too\n")
                raise SystemExit(2)
            with import_module("gossamer.core.process.gc_tuning").large_imports():
                import_module("gossamer.integrations.hugging_face.attach").attach_to(module.Trainer)

        vars(spec.loader)["exec_module"] = execute_and_attach
        return spec


def _run_hidden_sitecustomize() -> None:
    """Run the user's or the system's module of this name, and let it have the name."""
    sys.path[:] = [entry for entry in sys.path if Path(entry) != Path(__file__).parent]
    spec = PathFinder.find_spec(__name__)
    if spec is not None and spec.loader is not None:
        module = sys.modules[__name__] = module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _TrainerFinder())
    _run_hidden_sitecustomize()
