from datetime import timedelta

from django.core.mail import send_mail
from mysite.fabric import ff

from flowfabric import Cron, SyncTask
from flowfabric.integrations.django import once
from shop import payments
from shop.models import Invoice, Order


@ff.handler
def fulfil(task: SyncTask, order_id: int) -> int:
    patient = task.with_options(retries=5)
    payment_id = patient.step("charge", charge, task, order_id)
    invoice_id = patient.step("book", once(task, book_payment), order_id, payment_id)
    patient.step("receipt", mail_customer, order_id, f"Your invoice {invoice_id}")
    task.sleep(timedelta(days=3))
    patient.step("review", mail_customer, order_id, "How was your order?")
    return invoice_id


def charge(task: SyncTask, order_id: int) -> str:
    return payments.charge(order_id, key=task.step_key)


def book_payment(order_id: int, payment_id: str) -> int:
    Order.objects.filter(pk=order_id).update(is_paid=True)
    return Invoice.objects.create(order_id=order_id, payment_id=payment_id).pk


def mail_customer(order_id: int, subject: str) -> None:
    order = Order.objects.get(pk=order_id)
    send_mail(subject, str(order), None, [order.customer.email])


@ff.handler(schedule=Cron("0 6 * * *", tz="Europe/Paris"))
def report_unpaid() -> None:
    count = Order.objects.filter(is_paid=False).count()
    send_mail(f"Unpaid orders: {count}", "", None, ["owner@example.com"])
