"""The ``keys`` subcommand, which manages the keys that sign waitpoint tokens. Secrets are never printed.

A secret comes from ``FF_WAITPOINT_HMAC_SECRET`` or is generated randomly. It is never a command-line
argument, because other users of the machine can read a process's arguments.
"""

import secrets
from argparse import Namespace

from flowfabric.cli.exits import UsageError
from flowfabric.cli.options import given_options
from flowfabric.cli.output import print_result, shown_age, table
from flowfabric.cli.session import execute, open_engine, read_with_time
from flowfabric.contracts.keyring import (
    ListWaitpointHmacKidsArgs,
    RotateWaitpointHmacSecretArgs,
    SecretAlreadySeeded,
    SecretRotated,
    SeedWaitpointHmacSecretArgs,
)
from flowfabric.settings import variable


async def manage_keys(arguments: Namespace) -> int:
    """Run ``flowfabric keys``."""
    if arguments.action == "list":
        kids, now = await read_with_time(arguments, ListWaitpointHmacKidsArgs())
        if kids.current_kid is None:
            note = "there is no key yet; start a worker to create one, or run: flowfabric keys seed"
            return print_result(arguments, kids, note=note)
        rows = [[kids.current_kid, "signs and verifies", ""]]
        rows += [[old.kid, "verifies", shown_age(old.expires_at_ms, now)] for old in kids.verifying]
        return print_result(arguments, kids, *table(["KEY", "USE", "ENDS"], rows, flexible=0))

    configured = variable("FF_WAITPOINT_HMAC_SECRET")
    secret = configured or secrets.token_hex(32)
    if arguments.action == "seed":
        seeding = SeedWaitpointHmacSecretArgs(kid=arguments.kid or "k1", secret_hex=secret)
        seeded = await execute(arguments, seeding, create=True)
        text = f"key {seeded.kid} is now the signing key"
        if isinstance(seeded, SecretAlreadySeeded):
            same = "the same" if seeded.same_secret else "another"
            text = f"there is a key already: {seeded.kid}, with {same} secret; nothing was changed"
        return print_result(arguments, seeded, text)

    kid = arguments.kid or f"k-{secrets.token_hex(4)}"
    if configured:
        await _require_new_secret(arguments, kid, secret)
    is_given = "--grace" in given_options(arguments)
    grace_ms = arguments.grace if is_given else arguments.settings.value("hmac_grace_ms")
    rotation = RotateWaitpointHmacSecretArgs(new_kid=kid, new_secret_hex=secret, grace_ms=grace_ms)
    rotated = await execute(arguments, rotation)
    text = f"key {kid} was already installed; nothing was changed"
    if isinstance(rotated, SecretRotated):
        text = f"key {kid} is now the signing key; {rotated.gc_count} expired keys were removed"
    return print_result(arguments, rotated, text)


async def _require_new_secret(arguments: Namespace, kid: str, secret: str) -> None:
    """Refuse to rotate to the current key's secret, which a deployment's settings usually hold."""
    async with open_engine(arguments) as engine:
        current = (await engine.execute(ListWaitpointHmacKidsArgs())).current_kid
        if current is None or current == kid:
            return
        # Seeding a store that has a key changes nothing, and compares the secrets.
        seeded = await engine.execute(SeedWaitpointHmacSecretArgs(kid=current, secret_hex=secret))
    if isinstance(seeded, SecretAlreadySeeded) and seeded.same_secret:
        raise UsageError(
            "FF_WAITPOINT_HMAC_SECRET, or waitpoint_hmac_secret in the settings file, is the secret of the "
            "current key. Set a new secret, or remove the setting to get a random one."
        )
