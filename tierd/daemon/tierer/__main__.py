"""Entry point of the child process that accesses the bucket. The broker runs `python -m tierd.daemon.tierer --fd N`."""

import gc

from tierd.base.garbage_collection import allow_freezing, loading_modules
from tierd.ipc.signals import ignore_termination

if __name__ == "__main__":
    ignore_termination()
    allow_freezing()  # a full collection stops every thread, so keep the imported modules out of it
    with loading_modules():
        from tierd.base.log_output import configure_logging
        from tierd.daemon.tierer.process import main
        from tierd.ipc.child_main import child_arguments

    parser = child_arguments("tierd.daemon.tierer")
    parser.add_argument("--archive", action="store_true", help="serve the bucket read-only")
    parser.add_argument("--watch", action="store_true", help="archive the logs of a Kafka broker")
    arguments = parser.parse_args()
    configure_logging(arguments.log_level, arguments.log_format, "tierer")
    if arguments.watch:
        # Each poll briefly creates several objects per partition. If collections moved those to the oldest generation,
        # they would cause a full collection several times a minute.
        gc.set_threshold(100_000)
    else:
        gc.set_threshold(10_000)  # with the default, collections take 2% of the time of many small uploads
    with loading_modules():
        if arguments.watch:
            from tierd.daemon.tierer.watch import assemble_watch_mode as mode
        elif arguments.archive:
            from tierd.daemon.tierer.archive import assemble_archive_mode as mode
        else:
            from tierd.daemon.tierer.own import assemble_own_mode as mode

    main(arguments.fd, mode)
