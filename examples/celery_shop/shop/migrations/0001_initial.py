from django.db import migrations, models

ITEMS = [("lamp", "lamp"), ("desk", "desk"), ("chair", "chair")]


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            name="Order",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("total", models.IntegerField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="Line",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("item", models.CharField(choices=ITEMS, max_length=100)),
                ("order", models.ForeignKey(on_delete=models.CASCADE, related_name="lines", to="shop.order")),
            ],
        ),
    )
