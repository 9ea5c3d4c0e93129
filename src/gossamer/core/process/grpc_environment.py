"""The environment that gRPC must find when it is imported, and in a forked process."""

import gc
import os
import sys

# gRPC reads these when it is imported, perhaps by a package that is imported after gossamer. What a
# user has set counts. What its core writes on every refused handshake would let strangers fill a
# terminal; what matters is in the typed errors.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
# A data loader forks processes in the middle of a run. They never use gRPC, and its own work there
# ends one in seven by a segmentation fault (grpc/grpc#32992).
MAY_CRASH_FORKS = "grpc" in sys.modules and "GRPC_ENABLE_FORK_SUPPORT" not in os.environ
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")


def _keep_inherited_objects() -> None:
    # A fork lacks gRPC's threads, and hangs or crashes if it collects its parent's closed channel.
    if "grpc" in sys.modules:
        gc.freeze()


os.register_at_fork(after_in_child=_keep_inherited_objects)
