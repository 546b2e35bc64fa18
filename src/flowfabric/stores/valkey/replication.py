"""Waiting for replicas to confirm a write, if the ``replicas`` setting requires it."""

from collections.abc import Sequence

from flowfabric import errors
lazy from flowfabric.stores.valkey.connection import Command
lazy from flowfabric.stores.valkey.settings import Settings


def wait_commands(settings: Settings) -> tuple[Command, ...]:
    """Return the ``WAIT`` command to send after a write on the same connection, if replicas are required."""
    if not settings.replicas:
        return ()
    # Wait for half the timeout, so that the reply arrives before the connection times out.
    return (("WAIT", settings.replicas, max(1, settings.timeout_ms // 2)),)


def require_confirmed(confirmed: Sequence[int], settings: Settings) -> None:
    """Check that enough replicas have confirmed a write.

    Args:
        confirmed: the replies to ``wait_commands``.
        settings: the settings with the required number of replicas.

    Raises:
        StoreTimeout: too few replicas confirmed in time. The primary has still applied the write.
    """
    if confirmed and confirmed[0] < settings.replicas:
        raise errors.StoreTimeout(
            f"{settings.label} has committed the change, but only {confirmed[0]} of {settings.replicas} "
            "replicas have confirmed it in time. Repeat the request with the same request id."
        )
