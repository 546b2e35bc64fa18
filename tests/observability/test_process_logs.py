"""The log records that a pool process sends to its worker."""

import logging
from decimal import Decimal

from flowfabric.observability.process_logs import LogContext


def test_a_record_is_sent_as_plain_data_with_its_traceback():
    sent = []
    with LogContext.current().applied(sent.append):
        fields = {"prices": {1: [Decimal(2)]}}
        logging.getLogger("shop").error("paid %r", Decimal(4), extra=fields, exc_info=KeyError("card"))
    [record] = (logging.makeLogRecord(one.attributes) for one in sent)
    assert (record.getMessage(), record.prices) == ("paid Decimal('4')", {"1": ["2"]})
    assert (record.exc_info, record.exc_text) == (None, "KeyError: 'card'")
