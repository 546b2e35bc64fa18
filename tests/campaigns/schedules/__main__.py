"""Stop processes and move the clock at random, and print where a schedule is wrong."""

import sys

from tests.campaigns.runner import make_parser, play_cases
from tests.campaigns.schedules.outages import History

if __name__ == "__main__":
    parser = make_parser("schedules", __doc__, cases=144, stuck_s=120)
    sys.exit(play_cases(parser.parse_args(), History))
