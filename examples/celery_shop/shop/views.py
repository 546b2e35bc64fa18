from django.core.exceptions import ValidationError
from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_POST

from shop.models import Line, Order
from shop.tasks import fulfil


@require_POST
def place_order(request):
    try:
        with transaction.atomic():
            order = Order.objects.create()
            fulfil.delay_on_commit(order.pk)
            for item in request.POST.getlist("item"):
                line = Line(order=order, item=item)
                line.full_clean()
                line.save()
    except ValidationError as error:
        return JsonResponse({"errors": error.messages}, status=400)
    return JsonResponse({"id": order.pk}, status=201)


def show_order(request, order_id):
    return JsonResponse({"total": get_object_or_404(Order, pk=order_id).total})
