from django.db import models

PRICES = {"lamp": 40, "desk": 250, "chair": 90}


class Order(models.Model):
    total = models.IntegerField(null=True)

    def __str__(self):
        return f"Order {self.pk}"


class Line(models.Model):
    order = models.ForeignKey(Order, on_delete=models.CASCADE, related_name="lines")
    item = models.CharField(max_length=100, choices={item: item for item in PRICES})

    def __str__(self):
        return self.item
