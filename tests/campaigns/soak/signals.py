"""Signals to the soak's processes. Windows cannot send them, so there each process polls a file for them.

``python -m tests.campaigns.soak.signals MODULE ARGUMENT...`` runs a module in such a process.
"""

import os
import runpy
import signal
import sys
import threading
import time

from tests.campaigns.soak import ledger

IS_WINDOWS = os.name == "nt"
DROP = signal.SIGBREAK if IS_WINDOWS else signal.SIGUSR1
"""The signal at which a relay drops its connections."""
POLL_S = 0.05


def send(popen, number):
    if IS_WINDOWS:
        with _file_of(popen.pid).open("ab") as file:
            file.write(bytes([number]))
    else:
        popen.send_signal(number)


def _file_of(pid):
    return ledger.run_folder() / f"signals-{pid}"


def _receive(file):
    while True:
        time.sleep(POLL_S)
        for number in file.read():
            signal.raise_signal(number)


if __name__ == "__main__":
    threading.Thread(target=_receive, args=[_file_of(os.getpid()).open("a+b", 0)], daemon=True).start()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
