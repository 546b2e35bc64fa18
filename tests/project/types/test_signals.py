"""``ReceivedSignal`` is generic in its payload, and works as before without a type argument."""

import msgspec

from flowfabric import ReceivedSignal


def test_a_received_signal_without_a_type_argument_holds_any_payload() -> None:
    signal = ReceivedSignal(
        name="go", payload={"a": [1]}, source_type="api", source_identity="", signal_id="1", accepted_at=0
    )
    assert msgspec.json.decode(msgspec.json.encode(signal), type=ReceivedSignal) == signal
