"""Dependency providers that record their setup and teardown."""


def logged(log, name, needs=None):
    """A provider that writes down what happens to it."""

    async def provider(_=needs):
        log.append(f"open {name}")
        try:
            yield name
        except BaseException as error:  # noqa: BLE001 - swallowing it must change nothing
            log.append(f"{name} sees {type(error).__name__}")
        else:
            log.append(f"close {name}")

    return provider
