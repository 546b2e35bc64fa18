from django.contrib.auth.models import User
from django.db import transaction

try:
    from django.tasks import task
except ImportError:  # Django 5.2
    from django_tasks import task


@task
def welcome(user_id):
    return f"Welcome, {User.objects.get(pk=user_id).username}"


@transaction.atomic
def sign_up(name):
    user, _ = User.objects.get_or_create(username=name)
    return welcome.enqueue(user.pk)  # no worker sees it before the user is committed
