from django.db import models


class Order(models.Model):  # type: ignore[misc] # Django has no types
    total = models.IntegerField()


class Invoice(models.Model):  # type: ignore[misc] # as above
    order = models.ForeignKey(Order, models.CASCADE)
