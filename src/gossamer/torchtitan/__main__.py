"""The module that torchrun starts, with torchtitan's options and `--own-data`."""

import sys

from gossamer.cluster.outcome import report_outcome
from gossamer.errors import ConfigError, GossamerError, Interrupted
from gossamer.torchtitan.releases import installed_release
from gossamer.torchtitan.trainer import SiteTrainer

OWN_DATA = "--own-data"


def main() -> None:
    """Run torchtitan as a site; a typed failure becomes one line and an exit code."""
    has_own_data = OWN_DATA in sys.argv
    sys.argv[:] = [word for word in sys.argv if word != OWN_DATA]
    try:
        release = installed_release()
        release.main(lambda config: SiteTrainer(release(config), has_own_data=has_own_data))
    except Interrupted:
        raise  # it has been logged, and has its exit code
    except SystemExit as ending:
        if ending.code == 2:  # of its parser; a restart would not help
            report_outcome("refused", "torchtitan does not take these options")
        raise
    except GossamerError as error:
        sys.stderr.write("; ".join([f"error: {error}", *getattr(error, "__notes__", ())]) + "\n")
        if not isinstance(error, ConfigError):
            sys.exit(3)
        report_outcome("refused", str(error))  # torchrun hides the exit code
        sys.exit(2)


if __name__ == "__main__":
    main()
