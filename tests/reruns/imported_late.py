"""A module that a handler imports only when it first needs it."""


async def close(task, did, service):
    await task.step("sign out", did.append, service)
