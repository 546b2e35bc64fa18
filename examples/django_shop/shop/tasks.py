from datetime import timedelta

from django.core.mail import send_mail
from mysite.fabric import ff

from flowfabric import Cron, SyncTask, step, step_key
from flowfabric.integrations.django import once
from shop import payments
from shop.models import Invoice, Order


@ff.handler
def fulfil(task: SyncTask, order_id: int) -> int:
    payment_id = charge(order_id)
    invoice_id = book(task, order_id, payment_id)
    mail_customer(order_id, f"Your invoice {invoice_id}")
    task.sleep(timedelta(days=3))
    mail_customer(order_id, "How was your order?")
    return invoice_id


@step(retries=5)
def charge(order_id: int) -> str:
    return payments.charge(order_id, key=step_key())


@step(retries=5)
def book(task: SyncTask, order_id: int, payment_id: str) -> int:
    return once(task, book_payment)(order_id, payment_id)


def book_payment(order_id: int, payment_id: str) -> int:
    Order.objects.filter(pk=order_id).update(is_paid=True)
    return Invoice.objects.create(order_id=order_id, payment_id=payment_id).pk


@step(retries=5)
def mail_customer(order_id: int, subject: str) -> None:
    order = Order.objects.get(pk=order_id)
    send_mail(subject, str(order), None, [order.customer.email])


@ff.handler(schedule=Cron("0 6 * * *", tz="Europe/Paris"))
def report_unpaid() -> None:
    count = Order.objects.filter(is_paid=False).count()
    send_mail(f"Unpaid orders: {count}", "", None, ["owner@example.com"])
