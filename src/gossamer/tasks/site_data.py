"""A recipe's task with `train.data_weights`: each site reads all of its own `task.data`.

`{site}` in that setting stands for the site's index. Data are opened only when they are needed, so
a machine needs no other site's files, and a coordinator or a syncer needs none.
"""

import glob
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import Any, cast

from gossamer.core.seeding import derive_seed
from gossamer.errors import ConfigError
from gossamer.tasks.settings import TaskSettings
from gossamer.training.settings import Training
from gossamer.training.task import Batch, Task

SITE = "{site}"
# These need held-out data that all sites have in common.
_NOT_FORWARDED = ("predict", "probe_batch", "bytes_per_unit")


def has_site_data(task: TaskSettings, train: Training) -> bool:
    """Return whether `task.data` is each site's own; other data are divided as without weights."""
    return train.data_weights is not None and task.site_data() is not None


def locate_task(task: TaskSettings, train: Training, base: Path) -> TaskSettings:
    """Return `task.located(base)`, except that the sites' own data may be on other machines."""
    data = task.site_data() or ""
    if not has_site_data(task, train):
        if SITE in data:
            raise ConfigError(
                f'task.data: {SITE} gives each site its own data; set train.data_weights to "size"'
                f', "equal" or a list'
            )
        return task.located(base)
    pattern = os.path.expanduser(data)  # noqa: PTH111  # Path's own fails for an unknown user
    for folder in (base, Path.cwd()):
        found = glob.iglob(pattern.replace(SITE, "*"), root_dir=folder, recursive=True)  # noqa: PTH207
        if any(found):
            data = str(folder.resolve() / pattern)
            break
    others = task.model_copy(update={"data": type(task).model_fields["data"].default})
    return others.located(base).model_copy(update={"data": data})


def task_files(task: TaskSettings, train: Training) -> dict[str, list[Path]]:
    """Return `task.files()`, with the data of all sites that this machine has."""
    if not has_site_data(task, train):
        return task.files()
    data = [path for own in _sites_here(task, train) for path in own.files().get("data", ())]
    return task.common_files() | {"data": data}


def build_task(task: TaskSettings, train: Training) -> Task:
    """Return a recipe's task. Raises `ConfigError`."""
    if not has_site_data(task, train):
        return task.build(train)
    here = next(_sites_here(task, train), None)
    if here is None:
        here = _of_site(task, 0) if task.needs_data_to_build else task.without_data()
    common = here.build(train)
    # Properties, as the checks of the optional protocols do not see `__getattr__`.
    names = {name for name in dir(common) if name[0] != "_"} - {*dir(SiteTasks), *_NOT_FORWARDED}
    forwarded = {name: property(attrgetter(f"_common.{name}")) for name in names}
    return cast("Task", type(type(common).__name__, (SiteTasks,), forwarded)(task, train, common))


def _of_site(task: TaskSettings, site: int) -> TaskSettings:
    """Return a site's settings. Raises `ConfigError` if its data are not on this machine."""
    data = (task.site_data() or "").replace(SITE, str(site))
    return task.model_copy(update={"data": data}).located(Path.cwd())


def _sites_here(task: TaskSettings, train: Training) -> Iterator[TaskSettings]:
    for site in range(train.workers if SITE in (task.site_data() or "") else 1):
        with suppress(ConfigError):
            own = _of_site(task, site)
            if Path(own.site_data() or "").is_absolute():  # not a name on the hub
                yield own


class SiteTasks:
    """The batches of one task for each site. Model, loss and export are those of `common`."""

    def __init__(self, settings: TaskSettings, train: Training, common: Task) -> None:
        self._settings, self._train, self._common = settings, train, common
        self._tasks: dict[int, Any] = {}
        self._seed = self._num_steps = 0

    def prepare(self, *, num_workers: int, seed: int, num_steps: int) -> None:
        """Note the run's seed and length."""
        if seed != self._seed:
            self._tasks = {}
        self._seed, self._num_steps = seed, num_steps

    def train_batch(self, worker: int, step: int) -> Batch:
        """Return a batch of a site's data."""
        return self._task_of(worker).train_batch(0, step)

    def num_examples(self, worker: int) -> int:
        """Return the size of a site's training data."""
        return int(self._task_of(worker).num_examples(0))

    def eval_batches_of(self, worker: int) -> Iterable[Batch]:
        """Return the batches that are held out of a site's data."""
        return cast("Task", self._task_of(worker)).eval_batches()

    def eval_batches(self) -> Iterator[Batch]:
        """Yield the held-out batches of all sites."""
        for worker in range(self._train.workers):
            yield from self.eval_batches_of(worker)

    def _task_of(self, worker: int) -> Any:
        if worker not in self._tasks:
            task: Any = _of_site(self._settings, worker).build(self._train)
            counts = [getattr(own, "num_classes", None) for own in (task, self._common)]
            if counts[0] != counts[1]:
                raise ConfigError(
                    f"task.data: worker {worker} has {counts[0]} classes, and another has "
                    f"{counts[1]}; give each site a held-out image of the last class"
                )
            seed = derive_seed(self._seed, "site", worker)
            task.prepare(num_workers=1, seed=seed, num_steps=self._num_steps)
            self._tasks[worker] = task
        return self._tasks[worker]
