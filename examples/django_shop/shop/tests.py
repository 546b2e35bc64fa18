from datetime import UTC, datetime, timedelta

import pytest
from mysite.fabric import ff

from flowfabric.testing import crash_at_each_step, simulate
from shop import payments
from shop.models import Invoice, Order
from shop.tasks import fulfil

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def sim():
    with simulate(ff, now=datetime(2027, 1, 8, tzinfo=UTC), strict=True) as simulation:
        yield simulation


def test_an_order_is_paid_now_and_reviewed_later(sim, admin_client, mailoutbox):
    admin_client.post("/orders/", {"item": "lamp"})
    sim.settle()
    assert Order.objects.get().is_paid
    assert [mail.subject for mail in mailoutbox] == [f"Your invoice {Invoice.objects.get().pk}"]

    sim.advance(timedelta(days=3))
    assert mailoutbox[-1].subject == "How was your order?"


def test_no_crash_charges_or_books_twice(admin_user):
    order = Order.objects.create(customer=admin_user, item="lamp")
    payments.charges.clear()
    for crash in crash_at_each_step(ff, fulfil, order.pk):
        assert (len(payments.charges), Invoice.objects.count()) == (1, 1), crash.place
        payments.charges.clear()
        Invoice.objects.all().delete()


def test_the_owner_gets_a_report_every_morning(sim, admin_user, mailoutbox):
    Order.objects.create(customer=admin_user, item="lamp")
    sim.advance(timedelta(days=2))
    assert [mail.subject for mail in mailoutbox] == ["Unpaid orders: 1"] * 2
