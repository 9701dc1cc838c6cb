"""What an operator does after a refused start. Each takes the installation and the damaged path, and returns flags."""

from simulation.snapshots import remove


def remove_file(_, path):
    remove(path)
    return []


def remove_partition(installation, path):
    return remove_file(installation, path.parent)


def remove_registry(_, path):
    for file in path.parent.glob("registry.sqlite*"):
        remove(file)
    return []


def restore_backup(installation, path):
    installation.snapshots["final"].restore(path.relative_to(installation.root))
    return []


def declare_lost(installation, path):
    return ["--lost", path if path in installation.node.data_dirs else path.parent]


def start_again(*_):
    """As systemd does after an exit code other than that of a refusal."""
    return []
