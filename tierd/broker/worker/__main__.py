"""Entry point of the worker process. The broker runs it as `python -m tierd.broker.worker --fd N`."""

import os

from tierd.base.log_output import configure_logging
from tierd.broker.worker.handlers import WorkerHandlers
from tierd.ipc.child_main import child_arguments, run_child
from tierd.storage.fs.posix_disk import PosixDisk

if __name__ == "__main__":
    parser = child_arguments("tierd.broker.worker")
    parser.add_argument("--nice", type=int, default=0, help="increment of the process's nice value")
    arguments = parser.parse_args()
    configure_logging(arguments.log_level, arguments.log_format, "worker")
    os.nice(arguments.nice)
    run_child("the worker", arguments.fd, lambda rpc, _: WorkerHandlers(rpc, PosixDisk()))
