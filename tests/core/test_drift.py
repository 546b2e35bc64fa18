"""Reading the entries that list drifted calls."""

import msgspec

from flowfabric.core.journal.drift import drifted_calls_in


def test_an_entry_of_another_client_lists_no_calls():
    ours, other = (msgspec.msgpack.encode((data, "json")) for data in (b'[["charge",2]]', b'{"a":1}'))
    assert list(map(drifted_calls_in, (ours, other, b"\xff\x00", None))) == [[("charge", 2)], [], [], []]
