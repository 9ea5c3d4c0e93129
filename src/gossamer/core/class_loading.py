"""Loads a user's class that a recipe names: "package.module:Class" or "file.py:Class"."""

import hashlib
import importlib
import importlib.util
import sys
from pathlib import Path
from types import ModuleType

from gossamer.core.files.text_files import find_file
from gossamer.errors import ConfigError, nearest

_LOADED: dict[type, str] = {}  # references by class, for the recipe that is written back


def located(reference: str, base: Path) -> str:
    """Return `reference` with its file as an absolute path, looked for in `base`, then the cwd."""
    file, _, name = reference.rpartition(":")
    if file.endswith(".py") and (path := find_file(file, base)) is not None:
        return f"{path}:{name}"
    return reference


def load_class[T](reference: str, kind: type[T]) -> type[T]:
    """Return the class that `reference` names, a subclass of `kind`.

    Raises `ConfigError` where it cannot be imported or is something else.
    """
    reference = located(reference, Path.cwd())
    source, _, name = reference.rpartition(":")
    try:
        module = _load_file(Path(source)) if source.endswith(".py") else _load_module(source)
    except Exception as error:  # whatever a user's file raises
        reason = f"{type(error).__name__}: {error}"
        raise ConfigError(f"{reference}: {source} cannot be imported: {reason}") from error
    found = getattr(module, name, None)
    if not isinstance(found, type) or not issubclass(found, kind):
        known = [
            key
            for key, value in vars(module).items()
            if isinstance(value, type) and issubclass(value, kind)
            if value.__module__ == module.__name__
        ]
        hint = nearest(name, known) if known else f"it has no subclass of {kind.__name__}"
        raise ConfigError(f"{reference}: {source} has no {kind.__name__} of that name; {hint}")
    _LOADED[found] = reference
    return found


def reference_to(kind: type) -> str | None:
    """Return the reference by which a class was loaded; None for Gossamer's own."""
    return _LOADED.get(kind)


def _load_module(name: str) -> ModuleType:
    if str(Path.cwd()) not in sys.path:  # as with `python -m`; a console script leaves it out
        sys.path.append(str(Path.cwd()))
    return importlib.import_module(name)


def _load_file(path: Path) -> ModuleType:
    """Import a file once; its neighbours can be imported by it, as when it is run."""
    name = f"{path.stem}_{hashlib.sha256(str(path).encode()).hexdigest()[:8]}"
    if name in sys.modules:
        return sys.modules[name]
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None or not path.is_file():
        raise FileNotFoundError(f"no such file in {Path.cwd()}")
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module  # dataclasses look their module up while it is imported
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module
