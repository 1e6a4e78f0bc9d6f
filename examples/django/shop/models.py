from django.db import models


class Order(models.Model):
    amount = models.IntegerField()
    paid = models.BooleanField(db_default=False)
    shipped = models.BooleanField(db_default=False)

    class Meta:
        db_table = "orders"
