from django.contrib.auth.decorators import login_required
from django.db import transaction
from django.shortcuts import redirect, render
from django.views.decorators.http import require_POST

from flowfabric.integrations.django import submit
from shop.models import Order
from shop.tasks import fulfil


@login_required
def index(request):
    return render(request, "shop/index.html", {"orders": Order.objects.filter(customer=request.user)})


@login_required
@require_POST
def place_order(request):
    with transaction.atomic():
        order = Order.objects.create(customer=request.user, item=request.POST["item"])
        submit(fulfil, order.pk, idempotency_key=f"order-{order.pk}")
    return redirect("index")
