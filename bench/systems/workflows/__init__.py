"""The durable workflows of each system, and the steps that they share.

A ``System`` here has these coroutines:

- ``prepare_client()`` connects, and creates the system's tables.
- ``prepare_worker(slots, poll_s)`` connects a worker. A system that polls its queue does so at that interval.
- ``work()`` runs that worker. It is a separate order so that all workers begin at once.
- ``start(kind, inputs)`` starts one workflow for each input, and returns their ids.
- ``count(kind, state)`` returns the number of workflows that are ``completed`` or ``failed``.
- ``send(run_id)`` signals a ``signal_loop``, and returns the time at which the call began.
"""

import os
import random

from bench.systems import RESULT
from bench.systems.marks import mark

STEPS = 10
NAP_S = 0.05
"""The mean duration of a nap, which stands for a call to another service."""
POLL_PAUSE_S = 0.02


def small_step() -> str:
    return RESULT


def reply(turn: int) -> str:
    """Run the step of a signal loop, whose result is 2 KiB that compress badly."""
    mark("turn", turn)
    return os.urandom(1_024).hex()


def check_status(number: int) -> str:
    """Run the step of a polling loop."""
    mark("round", number)
    return "pending"


def nap_s() -> float:
    """Draw the duration of a nap. Equal naps would end together and share commits, unlike real work."""
    return random.uniform(0.5 * NAP_S, 1.5 * NAP_S)
