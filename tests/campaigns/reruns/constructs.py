"""The pieces of ordinary Python that generated handlers are made of.

A construct is the body of a function ``n(at)``. ``at`` names the call, ``A`` and ``B`` stand for other
constructs, and ``MS`` for some milliseconds. ``trial.py`` defines the other names.
"""

LEAVES = {
    "step": "return await step(at)",
    "step with a uuid": "return await step(at, noise=[str(uuid.uuid4()), time.time()], client=object())",
    "untyped values": "return await task.step('load', lambda: ROW), await step(at)",
    "step that cleans up": "return await step(at, cleanup=True)",
    "step that starts a task": "return await task.step('library', lambda: asyncio.create_task(work(at)))",
    "step in a step": "return await task.step('outer', step, at)",
    "except, plain": """
        try:
            await step(at, fails='plain')
        except ValueError as error:
            return error.args""",
    "except, typed": """
        try:
            await step(at, fails='typed')
        except Declined as error:
            return error.why, error.amount, error.card, error.args
        except subprocess.CalledProcessError as error:
            return error.returncode, error.stderr
        except OSError as error:
            return type(error), error.errno, error.filename, repr(error.__cause__)""",
    "asyncio.sleep": "await asyncio.sleep(MS)\nreturn await step(at)",
    "task.progress": "value = await step(at)\nawait task.progress(50)\nreturn value",
    "task.map": "return await task.map(mapped(), [f'{at}{i}.' for i in range(3)], concurrency=2)",
    "task.sleep": "await task.sleep(hours(at))\nreturn await step(at)",
    "task.call": "return own(at, await task.call('child', at))",
    "signal": "return own(at, (await task.wait_for_signal(at)).payload)",
    "approval": "return (await task.wait_for_approval(at, question=at)).answers[0].by",
    "task.submit": "child = await task.submit('child', at)\nreturn own(at, await child.result())",
    "task.map of children": "return await task.map('child', [f'{at}{i}.' for i in range(2)])",
    "task.now": "return await task.now(), await step(at)",
    "task.note": "await task.note(at=at)\nreturn await step(at)",
    "compensation": """
        value = await step(at)
        await task.on_rollback('undo', int)
        return value, await step(at + 'z.')""",
    "on_end": """
        value = await step(at)
        await task.on_end('release', released.append, at)
        acquired.add(at)
        await task.on_end('pause', task.sleep, 1)
        return value, await step(at + 'z.')""",
    "step with a deadline": """
        patient = task.with_options(retries=float('inf'), backoff=2400, deadline=hours(at))
        try:
            await patient.step('poll', int, at)
        except (TimeoutError, ValueError) as error:
            return repr(error.__cause__), await step(at)""",
    "run.ask": """
        desk = await task.submit('desk', at)
        note = await desk.wait_for_note('at')
        return own(at, note), own(at, await desk.ask('echo', at, idempotency_key=at))""",
}
NODES = {
    "sequence": "first = await A(at + 'a.')\nbuild_on(at + 'a.')\nreturn first, await B(at + 'b.')",
    "asyncio.gather": """
        return await asyncio.gather(
            A(at + 'a.'), B(at + 'b.'), step(at + 'c.', fails='plain'), return_exceptions=True)""",
    "task.gather": "return await task.gather(A(at + 'a.'), B(at + 'b.'))",
    "task.race": "return await task.race(A(at + 'a.'), B(at + 'b.'))",
    "task.gather that fails": """
        done = []
        async def one(i):
            done.append(await A(f'{at}{i}.'))
        async def fail():
            await B(at + 'b.')
            await step(at + 'c.', fails='plain')
        try:
            await task.gather(one(0), one(1), fail())
        except ValueError:
            return sorted(done, key=repr)""",
    "TaskGroup": """
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(A(at + 'a.')), group.create_task(B(at + 'b.'))]
        return [one.result() for one in tasks]""",
    "TaskGroup that fails": """
        async def fail():
            await B(at + 'b.')
            await step(at + 'c.', fails='plain')
        try:
            async with asyncio.TaskGroup() as group:
                other = group.create_task(A(at + 'a.'))
                group.create_task(fail())
        except* ValueError:
            pass
        return 'cancelled' if other.cancelled() else other.result()""",
    "wait for the first": """
        tasks = [asyncio.create_task(A(at + 'a.')), asyncio.create_task(B(at + 'b.'))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()
        finally:
            for one in tasks:
                one.cancel()""",
    "wait with a timeout": """
        tasks = {asyncio.create_task(A(f'{at}{i}.')) for i in range(3)}
        try:
            done, _ = await asyncio.wait(tasks, timeout=MS)
            return [one.result() for one in done]
        finally:
            for one in tasks:
                one.cancel()""",
    "as_completed": """
        return [await one for one in asyncio.as_completed([keep(A(f'{at}{i}.')) for i in range(3)])]""",
    "timeout": """
        try:
            async with asyncio.timeout(MS):
                return await A(at + 'a.'), await B(at + 'b.')
        except TimeoutError:
            return 'late'""",
    "wait_for": """
        try:
            return await asyncio.wait_for(A(at + 'a.'), MS)
        except TimeoutError:
            return 'late'""",
    "create_task, cancel": """
        other = asyncio.create_task(A(at + 'a.'))
        try:
            return await B(at + 'b.'), other.done() and other.result()
        finally:
            other.cancel()""",
    "shared list": """
        items, found = [0, 1, 2, 3], {}
        async def worker():
            while items:
                i = items.pop(0)
                found[i] = await A(f'{at}{i}.')
        await task.gather(worker(), worker())
        return sorted(found.items())""",
    "Semaphore": """
        two = asyncio.Semaphore(2)
        async def one(i):
            async with two:
                return await A(f'{at}{i}.')
        return await asyncio.gather(*map(one, range(3)))""",
    "Semaphore, as_completed": """
        two = asyncio.Semaphore(2)
        async def one(i):
            async with two:
                return i, await A(f'{at}{i}.')
        return sorted([await one for one in asyncio.as_completed([keep(one(i)) for i in range(3)])])""",
    "Queue": """
        queue, found = asyncio.Queue(1), {}
        async def worker():
            while True:
                i = await queue.get()
                found[i] = await A(f'{at}{i}.')
                queue.task_done()
        async with asyncio.TaskGroup() as group:
            workers = [group.create_task(worker()) for _ in range(2)]
            for i in range(3):
                await queue.put(i)
            await queue.join()
            for one in workers:
                one.cancel()
        return sorted(found.items())""",
    "inside a step": """
        async def block():
            return repr(await A(at + 'a.'))
        return await task.step('block', block)""",
    "task.quorum": "return await task.quorum(2, [A(at + 'a.'), B(at + 'b.'), step(at + 'c.')])",
    "timeout of hours": """
        try:
            async with asyncio.timeout(hours(at) - 1800):
                return await A(at + 'a.'), await B(at + 'b.')
        except TimeoutError:
            return 'late'""",
    "ticker": """
        async def tick():
            while True:
                await asyncio.sleep(0.004)
                await task.progress(1)
        ticker = asyncio.create_task(tick())
        try:
            return await step(at + 'a.'), await step(at + 'b.')
        finally:
            ticker.cancel()""",
    "wait in a TaskGroup's body": """
        async def later():
            await asyncio.sleep(MS)
            return await A(at + 'a.')
        async with asyncio.TaskGroup() as group:
            other = group.create_task(later())
            answer = (await task.wait_for_signal(at + 'b.')).payload
        return other.result(), answer""",
    "background task beside a wait": """
        async def later():
            await asyncio.sleep(MS)
            await task.step('mark', int)
        other = asyncio.create_task(later())
        try:
            await task.sleep(hours(at))
            return other.done(), await step(at + 'z.'), await A(at + 'a.')
        finally:
            other.cancel()""",
    "wait over futures": """
        futures = [keep(asyncio.gather(A(f'{at}{i}.'), step(f'{at}{i}z.'))) for i in range(3)]
        try:
            done, _ = await asyncio.wait(futures)
            return [one.result() for one in done]
        finally:
            for one in futures:
                one.cancel()""",
    "AnyIO group": """
        found, one_at_a_time = {}, anyio.CapacityLimiter(1)
        async def one(i):
            async with one_at_a_time:
                found[i] = await A(f'{at}{i}.')
        async with anyio.create_task_group() as group:
            for i in range(2):
                group.start_soon(one, i)
        return sorted(found.items())""",
    "AnyIO stream": """
        send, receive = anyio.create_memory_object_stream(0)
        async def produce():
            with send:
                await send.send(await A(at + 'a.'))
                await send.send(await B(at + 'b.'))
        with receive:
            async with anyio.create_task_group() as group:
                group.start_soon(produce)
                return [value async for value in receive]""",
    "AnyIO timeout": """
        with anyio.move_on_after(MS) as scope:
            try:
                return await asyncio.wait_for(A(at + 'a.'), 1000 * 3600), await B(at + 'b.')
            except asyncio.CancelledError:
                if scope.cancel_called:  # AnyIO does not recognise its own error after asyncio.gather
                    await anyio.lowlevel.checkpoint()
                raise
        return 'late'""",
    "async generator": """
        async def values():
            yield await A(at + 'a.')
            yield await B(at + 'b.')
        found = []
        async for value in values():
            found.append((value, await step(f'{at}c{len(found)}.')))
        return found""",
    "step in finally": """
        try:
            return await A(at + 'a.')
        finally:
            await step(at + 'finally.')""",
}

PLAIN_LEAVES = {
    "step": "return step(at)",
    "untyped values": "return task.step('load', lambda: ROW), step(at)",
    "step in a step": "return task.step('outer', step, at)",
    "except": """
        try:
            step(at, fails='plain')
        except ValueError as error:
            return error.args""",
    "task.progress": "value = step(at)\ntask.progress(50)\nreturn value",
    "task.map": "return task.map(mapped(), [f'{at}{i}.' for i in range(3)], concurrency=2)",
    "task.sleep": "task.sleep(hours(at))\nreturn step(at)",
    "task.call": "return own(at, task.call('child', at))",
    "signal": "return own(at, task.wait_for_signal(at).payload)",
    "approval": "return task.wait_for_approval(at, question=at).answers[0].by",
    "thread pool": """
        with ThreadPoolExecutor(2) as pool:
            futures = [pool.submit(step, f'{at}{i}.', name=f'{at}{i}') for i in range(3)]
            return [one.result() for one in as_completed(futures)]""",
    "on_end": "task.on_end('release', released.append, at)\nacquired.add(at)\nreturn step(at)",
}
PLAIN_NODES = {
    "sequence": "first = A(at + 'a.')\nbuild_on(at + 'a.')\nreturn first, B(at + 'b.')",
    "task.gather": "return task.gather(lambda: A(at + 'a.'), lambda: B(at + 'b.'))",
    "task.race": "return task.race(lambda: A(at + 'a.'), lambda: B(at + 'b.'))",
    "task.gather that fails": """
        done = []
        def fail():
            B(at + 'b.')
            step(at + 'c.', fails='plain')
        try:
            task.gather(lambda: done.append(A(at + '0.')), lambda: done.append(A(at + '1.')), fail)
        except ValueError:
            return list(done)""",
    "shared list": """
        items, found = [0, 1, 2, 3], []
        def worker():
            while items:
                i = items.pop(0)
                found.append((i, A(f'{at}{i}.')))
        task.gather(worker, worker)
        return found""",
    "Semaphore": """
        two, found = threading.Semaphore(2), []
        def one(i):
            with two:
                found.append(step(f'{at}{i}.'))
        task.gather(*(lambda i=i: one(i) for i in range(3)))
        return found""",
    "inside a step": "return task.step('block', lambda: repr(A(at + 'a.')))",
}

OUTSIDE_STEPS = {"task.now", "thread pool", "compensation", "on_end", "run.ask"}
"""In a step the clock is not recorded, a pool's threads do not know that they are in one, and no compensation
can be registered."""
TIMED = {
    *("except, typed", "task.now", "thread pool", "task.race", "task.quorum", "task.gather that fails"),
    *("TaskGroup that fails", "wait for the first", "wait with a timeout", "wait over futures"),
    *("as_completed", "timeout", "wait_for", "timeout of hours", "AnyIO timeout", "create_task, cancel"),
    "step with a deadline",
}
"""The constructs whose values depend on timing, so that plain asyncio may give others."""
PLAIN_TIMED = TIMED | {"shared list", "Semaphore"}
