"""An unedited Trainer trains on the toy device on three hosts, of which one is killed.

    python tests/stress/device_sites.py    # as root, with openssh-server and rsync

All sites must move their state to the device, and end with the weights of `model/`.
"""

import shutil
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from harnesses import device_trainer, warm_python
from harnesses.lost_hosts import address_of, check_namespace
from harnesses.ssh_hosts import ACTIVATE, NAMES, missing, ssh_hosts

MBIT = 100


def main() -> None:
    if reason := missing():
        sys.exit(reason)
    root = Path(tempfile.mkdtemp(prefix="device-sites-"))
    print(f"in {root}, which is kept after a failure", flush=True)
    (root / "kill-1").touch()
    with ssh_hosts(root, mbit=MBIT) as hosts:
        check_namespace(hosts)
        addresses = ",".join(address_of(hosts, name) for name in NAMES)
        words = ["launch", f"--hosts={addresses}", "--attach", "--out=run", *ACTIVATE]
        program = [warm_python.COLD, device_trainer.__file__, str(root)]
        print(hosts.gossamer(*words, "--", *program).output())
        starts = device_trainer.check_run(root, hosts.work / "run/model", len(NAMES))
    # The state moves between rounds, and the killed site may return in the last one.
    returned = starts[1].pop()
    assert starts == [["cpu>toy"]] * len(NAMES) and returned in ("cpu", "cpu>toy"), starts
    print("all sites have the weights of model/")
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
