"""A module that sets context variables when a pool process imports it."""

import decimal
import multiprocessing
from contextvars import ContextVar

currency = ContextVar("currency")

if multiprocessing.parent_process():
    currency.set("EUR")
    decimal.getcontext().prec = 12


def read_and_change():
    inherited = f"{currency.get(None)} {decimal.getcontext().prec}"
    currency.set("USD")
    decimal.getcontext().prec = 3
    return inherited
