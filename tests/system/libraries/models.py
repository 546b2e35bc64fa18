"""The Django model of the table of bookings. It can be imported once Django is set up."""

from django.core.validators import MinValueValidator
from django.db import models


class Booking(models.Model):
    key = models.TextField()
    cents = models.IntegerField(validators=[MinValueValidator(1)])

    class Meta:
        app_label = "libraries"
        db_table = "booking"

    def __str__(self):
        return self.key
