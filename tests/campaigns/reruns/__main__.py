"""Run many generated handlers, and print those that differ when they run again."""

import sys
from functools import partial

from tests.campaigns.reruns.cleanups import CleanupTrial
from tests.campaigns.reruns.debugged import DebuggedTrial
from tests.campaigns.reruns.programs import generate
from tests.campaigns.reruns.sagas import SagaTrial
from tests.campaigns.reruns.stops import StopTrial
from tests.campaigns.reruns.trial import Trial
from tests.campaigns.runner import make_parser, play_cases
from tests.support.caches import CACHE_MODES


def make_trial(kind, cache_modes, seed, number):
    return kind(generate(seed, number), cache_modes[number % len(cache_modes)])


if __name__ == "__main__":
    parser = make_parser("reruns", __doc__, cases=1_000)
    parser.add_argument(
        "--cache", nargs="+", default=CACHE_MODES, choices=CACHE_MODES, help="programs take the modes in turn"
    )
    parser.add_argument("--debug", action="store_true", help="also debug each run once it has ended")
    parser.add_argument("--sagas", action="store_true", help="give all steps undo=; roll back or complete")
    parser.add_argument("--cleanups", action="store_true", help="cancel each run inside try with finally")
    parser.add_argument("--stops", action="store_true", help="cancel each run in a plain step or a stream")
    options = parser.parse_args()
    chosen = {
        DebuggedTrial: options.debug,
        SagaTrial: options.sagas,
        CleanupTrial: options.cleanups,
        StopTrial: options.stops,
    }
    kind = next((one for one, is_chosen in chosen.items() if is_chosen), Trial)
    sys.exit(play_cases(options, partial(make_trial, kind, options.cache)))
