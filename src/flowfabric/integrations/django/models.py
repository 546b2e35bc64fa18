"""The table in which ``once`` records steps."""

from django.db import models

from flowfabric.task.calls.database_steps import TABLE


class Step(models.Model):
    """A step that has committed. Delete old rows by ``created_at``."""

    step_key = models.CharField(max_length=36, primary_key=True)
    result = models.BinaryField(null=True)
    created_at = models.DateTimeField(db_index=True)

    class Meta:
        """The table has the same name and columns as SQLAlchemy's ``step_table``."""

        db_table = TABLE

    def __str__(self) -> str:
        return str(self.step_key)
