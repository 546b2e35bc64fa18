"""Send random inputs and options through every interface, and print the faulty cases."""

import sys

from tests.campaigns.runner import make_parser, play_cases
from tests.campaigns.submissions.cases import generate
from tests.campaigns.submissions.lock_trial import LockTrial
from tests.campaigns.submissions.trial import Trial


def make_trial(seed, number):
    return Trial(generate(seed, number))


if __name__ == "__main__":
    parser = make_parser("submissions", __doc__, cases=1_000)
    parser.add_argument("--lock", action="store_true", help="compare submissions under one lock with a model")
    options = parser.parse_args()
    sys.exit(play_cases(options, LockTrial if options.lock else make_trial))
