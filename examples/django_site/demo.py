"""Django's Tasks framework on FlowFabric: a sign-up enqueues a task, and the management command runs it."""

import os
import subprocess
import sys
import time
from pathlib import Path

import django
from django.core.management import call_command


def main() -> None:
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    django.setup()
    call_command("migrate", verbosity=0)
    from accounts.tasks import sign_up

    result = sign_up("ada")
    print(result.status)

    # In your own project: python manage.py flowfabric_worker
    command = [sys.executable, "-m", "django", "flowfabric_worker", "--pythonpath", Path(__file__).parent]
    with subprocess.Popen(command) as worker:
        try:
            while not result.is_finished and worker.poll() is None:
                time.sleep(0.1)
                result.refresh()
        finally:
            worker.terminate()
    print(result.status, result.return_value)
    sys.exit(worker.returncode)


if __name__ == "__main__":
    main()
