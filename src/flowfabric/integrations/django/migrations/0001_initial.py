"""Create the table in which ``once`` records steps."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The first migration."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="Step",
            fields=[
                ("step_key", models.CharField(max_length=36, primary_key=True, serialize=False)),
                ("result", models.BinaryField(null=True)),
                ("created_at", models.DateTimeField(db_index=True)),
            ],
            options={"db_table": "flowfabric_step"},
        ),
    )
