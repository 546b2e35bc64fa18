"""A stand-in for a payment provider, which charges each idempotency key once."""

charges = {}


def charge(order_id: int, *, key: str) -> str:
    return charges.setdefault(key, f"payment-{order_id}")
