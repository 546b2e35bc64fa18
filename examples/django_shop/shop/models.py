from django.conf import settings
from django.db import models


class Order(models.Model):
    customer = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.PROTECT)
    item = models.CharField(max_length=100)
    is_paid = models.BooleanField(default=False)

    def __str__(self):
        return f"{self.item}: {'paid' if self.is_paid else 'not paid yet'}"


class Invoice(models.Model):
    order = models.ForeignKey(Order, on_delete=models.PROTECT)
    payment_id = models.CharField(max_length=100)

    def __str__(self):
        return f"Invoice {self.pk}"
