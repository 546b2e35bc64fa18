from celery import chord, shared_task
from celery.utils.log import get_task_logger
from django.db.models import Sum

from shop.models import PRICES, Line, Order

logger = get_task_logger(__name__)


@shared_task
def fulfil(order_id):
    lines = Line.objects.filter(order_id=order_id)
    chord(price.s(line.item) for line in lines)(bill.s(order_id))


@shared_task
def price(item):
    return PRICES[item]


@shared_task
def bill(prices, order_id):
    Order.objects.filter(pk=order_id).update(total=sum(prices))


@shared_task
def report_sales():
    sales = Order.objects.aggregate(sales=Sum("total", default=0))["sales"]
    logger.info("Sales so far: %s", sales)
    return sales
