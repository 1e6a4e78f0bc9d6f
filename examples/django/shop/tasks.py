from celery import shared_task

from .models import Order


@shared_task(acks_late=True)
def ship(order_id):
    Order.objects.filter(id=order_id).update(shipped=True)
