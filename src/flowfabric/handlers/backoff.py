"""The check of a ``backoff`` option, for handlers and steps."""

import warnings

from flowfabric.contracts.policy import ExponentialBackoff


def warn_if_cut(backoff: object) -> None:
    """Warn if the default maximum of an exponential backoff shortens even its first delay."""
    if not isinstance(backoff, ExponentialBackoff):
        return
    if backoff.initial_delay_ms > backoff.max_delay_ms == ExponentialBackoff().max_delay_ms:
        warnings.warn(
            f"ExponentialBackoff(initial_delay_ms={backoff.initial_delay_ms}) waits only "
            f"{backoff.max_delay_ms} ms, which is the default of max_delay_ms; pass a larger max_delay_ms",
            stacklevel=2,
        )
