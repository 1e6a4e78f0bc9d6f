from django.core.cache import cache
from django.db import transaction
from django.http import HttpResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_POST

from . import triune
from .models import Order
from .tasks import ship

CARD_LIMIT = 1000


def show(request, order_id):
    def load():
        return "paid" if get_object_or_404(Order, id=order_id).paid else "new"

    return HttpResponse(cache.get_or_set(f"order:{order_id}", load, timeout=600))


@require_POST
@transaction.atomic
def pay(request, order_id):
    order = get_object_or_404(Order.objects.select_for_update(), id=order_id, paid=False)
    order.paid = True
    order.save()
    triune.invalidate(f"order:{order.id}")
    ship.delay(order.id)
    triune.publish("orders", order.id, {"amount": order.amount})

    if order.amount > CARD_LIMIT:
        transaction.set_rollback(True)  # This rolls back all four.
        return HttpResponse("declined", status=402)
    return HttpResponse("paid")
