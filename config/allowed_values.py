"""Adds a setting's allowed values to the reason why a value was refused."""


def with_allowed(reason: object, allowed: str) -> str:
    """Return *reason* followed by *allowed*, unless it already lists the same choices."""
    is_repeated = allowed.startswith("one of ") and str(reason).endswith(allowed.removeprefix("one of "))
    return str(reason) if is_repeated else f"{reason} ({allowed})"
