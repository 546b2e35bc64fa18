"""Functions that the tests of the process pool run in other processes."""

import atexit
import ctypes
import logging
import multiprocessing
import os
import threading
import time
from pathlib import Path

from flowfabric import FlowFabric

app = FlowFabric("memory://")


class TooLarge(Exception):
    def __init__(self, *, pixels):
        super().__init__(f"{pixels} pixels")
        self.pixels = pixels
        self.lock = threading.Lock()


def refuse():
    raise TooLarge(pixels=9)


def hang(path):
    Path(path).write_text(str(os.getpid()))
    time.sleep(100)


@app.handler(process=True, retries=1)
def die_once(path: str) -> int:
    if not Path(path).exists():
        Path(path).touch()
        os.kill(os.getpid(), 9)
    time.sleep(0.1)  # A shorter call reports no usage.
    return os.getpid()


def note_and_wait(path: str) -> None:
    """Note the start, and wait for a file if the name ends with a question mark."""
    note(path)
    while path.endswith("?") and not Path(path).with_name("go").exists():
        time.sleep(0.005)


def fail_with_a_cause():
    try:
        refuse()
    except TooLarge as error:
        raise LookupError("no thumbnail") from error


def fail_with_a_generated_class():
    raise type("Declined", (TooLarge,), {})(pixels=3)


def fail_in_a_group():
    try:
        fail_with_a_cause()
    except LookupError as error:
        raise ExceptionGroup("some", [error]) from None


def log_progress(forever=False):
    log = logging.getLogger("computing")
    log.debug("not wanted")
    log.info("%d pixels", 9, extra={"lock": threading.Lock(), "size": [3, 3]})
    try:
        refuse()
    except TooLarge:
        log.exception("refused")
    while forever:
        log.info("busy")


def current_span():
    from opentelemetry import trace

    context = trace.get_current_span().get_span_context()
    return f"{context.trace_id} {context.span_id}"


def touch_at_exit(path):
    atexit.register(path.touch)


def mark_as_payment(record):
    record.msg = f"payment: {record.msg}"
    return True


payments_log = logging.getLogger("computing.payments")
payments_log.addFilter(mark_as_payment)


def log_cards():
    payments_log.warning("card %s", "4111")
    payments_log.warning("secret")


def signal_itself(number):
    os.kill(os.getpid(), number)
    return "finished"


def terminate_a_child(method):
    child = multiprocessing.get_context(method).Process(target=time.sleep, args=(100,))
    child.start()
    child.terminate()
    child.join(30)
    return child.exitcode


def hold_the_interpreter_lock():
    ctypes.PyDLL(None).system(b"echo busy; sleep 100")


def note(path: str) -> None:
    with Path(path).with_name("notes").open("a") as notes:
        notes.write(Path(path).name)
