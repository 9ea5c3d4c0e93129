"""Chooses the files of a folder or a glob that are trained on, and says why others are not."""

import glob
import os
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gossamer.errors import ConfigError
from gossamer.tasks.data.formats import SUFFIXES, Format, suffix_of
from gossamer.tasks.data.streams import reading

_NAMED_MAX = 5  # files of one kind that a message names
# The words by which Hugging Face's libraries know a split.
_SPLIT = re.compile(
    r"(?<![^-._0-9])(train(?:ing)?|valid(?:ation)?|val|dev|test(?:ing)?|eval(?:uation)?)(?![^-._0-9])"
)
_SHARD = re.compile(r"-\d{5}-of-(\d{5})")
_METADATA = re.compile(r"dataset_(infos?|dict)\.json|dataset-metadata\.json|metadata\.[ct]sv")
_BESIDE_DATASET_INFO = re.compile(r"state\.json|cache-\w+\.arrow")  # of `save_to_disk` and `map`
_ABOUT = re.compile(
    r"(readme|licen[cs]e|copying|notice|changelog|citation|requirements)([-_.]\w+)?\.(md|txt)",
    re.IGNORECASE,
)


@dataclass
class DataFiles:
    """The files that `task.data` stands for.

    Args:
        root: the folder from which messages name them.
        files: those that are read, in that order.
        left_out: the others, by the reason.
    """

    root: Path
    files: list[Path]
    left_out: dict[str, list[Path]] = field(default_factory=dict)

    def leave_out(self, reason: str, applies: Callable[[Path], object]) -> None:
        """Move the files to which a reason applies to `left_out`."""
        if found := [path for path in self.files if applies(path)]:
            self.left_out.setdefault(reason, []).extend(found)
            gone = set(found)
            self.files = [path for path in self.files if path not in gone]

    def describe(self) -> str:
        """Return the files that are read and those that are not, for people."""
        if len(self.files) == 1 and not self.left_out:
            return f"{self.files[0]}{self._describe_shards()}"
        # Files that may be meant for tests must not vanish in "and 9 more".
        read = self._names(sorted(self.files, key=lambda path: self.split_of(path) != "other"))
        count = f"{len(self.files):,} files" if len(self.files) > 1 else "1 file"
        return f"{count} in {self.root} ({read}){self._describe_shards()}{self.describe_left_out()}"

    def _describe_shards(self) -> str:
        """Return a remark on the first split that lacks shards, as after a broken download."""
        counts = Counter(
            (path.with_name(path.name[: shard.start()] or "shards"), int(shard[1]))
            for path in self.files
            if (shard := _SHARD.search(path.name))
        )
        for (split, total), count in counts.items():
            if count < total:
                return f"; only {count:,} of the {total:,} shards of {self._names([split])}"
        return ""

    def describe_left_out(self) -> str:
        """Return the end of a sentence, with the files that are not read; empty if all are."""
        parts = [f"{self._names(paths)} ({reason})" for reason, paths in self.left_out.items()]
        return f"; left out: {'; '.join(parts)}" if parts else ""

    def split_of(self, path: Path) -> str | None:
        """Return "train" or "other" if a file's name says its split, or else its folder's."""
        for part in reversed(path.relative_to(self.root).parts):
            if words := _SPLIT.findall(part.lower()):
                return "train" if words[-1].startswith("train") else "other"
        return None

    def _names(self, paths: Sequence[Path]) -> str:
        names = ", ".join(str(path.relative_to(self.root)) for path in paths[:_NAMED_MAX])
        more = len(paths) - _NAMED_MAX
        return f"{names} and {more:,} more" if more > 0 else names


def is_glob(data: str) -> bool:
    """Return whether `data` has wildcards, which no name on the hub has."""
    return glob.escape(data) != data


def find_glob(pattern: str, base: Path) -> str | None:
    """Return a glob as an absolute one, if it has matches in `base` or the working directory."""
    pattern = os.path.expanduser(pattern)  # noqa: PTH111  # Path's own fails for an unknown user
    for folder in (base.resolve(), Path.cwd()):
        whole = str(Path(glob.escape(str(folder)), pattern))
        if _matches(whole):
            return whole
    return None


def _matches(pattern: str) -> list[Path]:
    """Return the files and folders of a glob, in which `**` stands for any subfolders."""
    names = glob.glob(pattern, recursive=True)  # noqa: PTH207  # Path's own takes no absolute one
    return sorted(map(Path, names))


def select_files(data: str | Path) -> DataFiles:
    """Return the files of a file's or folder's path, or of a glob, sorted by name.

    Raises `ConfigError` where none is left to train on.
    """
    path = Path(data)
    if path.is_file():
        return DataFiles(path.parent, [path])
    if path.exists():
        root, given = path, [path]
    else:
        given = _matches(str(data))
        root = Path(os.path.commonpath([one.parent for one in given or [path]]))
    seen: set[Path] = set()
    with reading(path):
        chosen = DataFiles(root, sorted({file for one in given for file in _below(one, seen)}))
    chosen.leave_out("hidden", _is_hidden)
    # A glob such as "*.rst" or "part-*" asks for its files whatever their suffix.
    if path.exists() or any(suffix_of(file) in SUFFIXES for file in chosen.files):
        chosen.leave_out("unknown suffix", lambda file: suffix_of(file) not in SUFFIXES)
    _leave_out_all_but_training_data(chosen)
    if not chosen.files:
        raise ConfigError(
            f"data {str(data)!r} has no files to train on{chosen.describe_left_out()}. Give a file "
            f"or a glob, unpack archives, or use the suffixes {', '.join(SUFFIXES)}"
        )
    return chosen


def _below(path: Path, seen: set[Path]) -> Iterator[Path]:
    """Yield all files below a path, also through links, and hidden folders in place of theirs."""
    if not path.is_dir():
        yield path
    elif path.resolve() not in seen:
        seen.add(path.resolve())
        for child in sorted(path.iterdir()):
            yield from [child] if _is_hidden(child) else _below(child, seen)


def _is_hidden(path: Path) -> bool:
    return path.name.startswith(".") or path.name == "__MACOSX"


def _is_table(path: Path) -> bool:
    return SUFFIXES.get(suffix_of(path), Format.TEXT) is not Format.TEXT


def _is_metadata(path: Path) -> bool:
    if _BESIDE_DATASET_INFO.fullmatch(path.name):
        return path.with_name("dataset_info.json").exists()
    return _METADATA.fullmatch(path.name) is not None


def _leave_out_all_but_training_data(chosen: DataFiles) -> None:
    """Leave out a data set's description and other splits. A folder of prose has neither."""
    chosen.leave_out("describes the data", _is_metadata)
    training = [path for path in chosen.files if chosen.split_of(path) == "train"]
    is_data_set = bool(training) or any(map(_is_table, chosen.files))
    only_about = bool(chosen.left_out) and all(_ABOUT.fullmatch(p.name) for p in chosen.files)
    if is_data_set or only_about:
        chosen.leave_out("describes the data", lambda path: _ABOUT.fullmatch(path.name))
    if is_data_set and any(chosen.split_of(path) != "other" for path in chosen.files):
        chosen.leave_out("not the training split", lambda path: chosen.split_of(path) == "other")
    if any(_SHARD.search(path.name) for path in training):  # the hub's names for any split
        chosen.leave_out(
            "not the training split",
            lambda path: _SHARD.search(path.name) and chosen.split_of(path) is None,
        )
