from celery import shared_task
from django.db import Error

from .models import Order


# By default, Celery drops a task that raises an error or whose process is killed.
@shared_task(acks_late=True, reject_on_worker_lost=True, autoretry_for=[Error], retry_backoff=True, max_retries=None)
def ship(order_id):
    Order.objects.filter(id=order_id).update(shipped=True)
