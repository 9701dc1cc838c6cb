"""What an operator does when a refused start says so. Each takes the damaged path, and returns the flags of `serve`."""

from simulation.snapshots import remove


def remove_file(path):
    remove(path)
    return []


def remove_partition(path):
    return remove_file(path.parent)


def remove_registry(path):
    for file in path.parent.glob("registry.sqlite*"):
        remove(file)
    return []


def declare_lost(path):
    return ["--lost", path if path.name.startswith("data") else path.parent]


def start_again(_):
    """As systemd does after an exit code other than that of a refusal."""
    return []
