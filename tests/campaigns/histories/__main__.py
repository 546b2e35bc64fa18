"""Correct, fork, cancel and delete runs at random, and print the faulty histories."""

import sys

from tests.campaigns.histories.history import History
from tests.campaigns.runner import make_parser, play_cases

if __name__ == "__main__":
    parser = make_parser("histories", __doc__, cases=300, stuck_s=120)
    sys.exit(play_cases(parser.parse_args(), History))
