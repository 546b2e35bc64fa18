"""An hourly schedule as the manual describes it, in seconds. It is not told which processes were away."""

from math import inf

HOUR = 3_600
WAIT = 5_707
"""The length of a sleep, a backoff and a quota's window. No small multiple of it ends on the hour."""


class Model:
    def __init__(self, catch_up, overlap, waits_for, observed):
        self.observed = observed  # decides only which of several submitted runs starts first
        self.catch_up, self.overlap, self.waits_for = catch_up, overlap, waits_for
        self.now, self.may_start_at = HOUR // 2, -inf
        self.queue, self.started, self.submitted = [], [], set()
        self.open = {}  # the end of each open run by its time; None until the run starts
        self.missed, self.spared, self.caught_up_to = None, None, -inf

    def run(self, hours):
        end = self.now + hours * HOUR
        while self.now < end:
            instants = [end, self.now - self.now % HOUR + HOUR, self.may_start_at, *self.open.values()]
            self.now = min(at for at in instants if at is not None and at > self.now)
            if self.now % HOUR == 0 and self.now not in self.submitted:
                self.come_due(self.now)
            self.work()

    def come_due(self, at):
        if self.overlap in ("queue", "allow"):
            self.missed = None
        if self.overlap == "skip" and self.open:
            if self.missed in self.queue:
                self.queue, self.missed = [at], at
            return
        if self.overlap == "cancel":
            self.queue = [one for one in self.queue if one <= self.caught_up_to]
            self.open = {
                one: end for one, end in self.open.items() if self.spared != one <= self.caught_up_to
            }
            self.spared = min(self.open, default=self.spared)
        self.queue.append(at)

    def outage(self, hours):
        times = range(self.now + HOUR // 2, self.now + hours * HOUR, HOUR)
        times, self.now = [at for at in times if at not in self.submitted], self.now + hours * HOUR
        if times and self.catch_up == "all":
            if self.overlap == "cancel":
                self.open = {
                    at: end for at, end in self.open.items() if end is None or at <= self.caught_up_to
                }
            self.queue, self.caught_up_to = self.queue + times, times[-1]
        elif times and self.catch_up == "latest":
            self.drop_missed()
            if self.overlap == "cancel":
                self.queue, self.open = [], {}
            self.queue, self.missed = [*self.queue, times[-1]], times[-1]
        self.work()

    def set_back(self, hours):
        self.now -= hours * HOUR
        self.queue = [at for at in self.queue if at <= self.now]
        self.caught_up_to = min(self.caught_up_to, self.now)
        if self.missed is not None and self.missed > self.now:
            self.drop_missed()

    def drop_missed(self):
        self.queue = [at for at in self.queue if at != self.missed]
        if self.open.get(self.missed, 0) is None:
            del self.open[self.missed]
            self.submitted.remove(self.missed)
        self.missed = None

    def work(self):
        while True:
            self.open = {at: end for at, end in self.open.items() if end is None or end > self.now}
            unstarted = [at for at, end in self.open.items() if end is None]
            if self.queue and (self.overlap == "allow" or not self.open):
                self.submitted.add(self.queue[0])
                self.open[self.queue.pop(0)] = None
            elif unstarted and self.may_start_at <= self.now:
                first = next(at for at in self.observed + unstarted if at in unstarted)
                self.started.append(first)
                lasts = {"sleep": WAIT, "retry": WAIT, "signal": inf}.get(self.waits_for, 0)
                self.open[first] = self.now + lasts
                self.may_start_at = self.now + WAIT if self.waits_for == "quota" else -inf
            else:
                return
