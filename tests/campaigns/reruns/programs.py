"""Random handlers, each with the disturbance that it meets. A seed and a number fix both."""

import dataclasses
import random
import textwrap

from tests.campaigns.reruns.constructs import (
    LEAVES,
    NODES,
    OUTSIDE_STEPS,
    PLAIN_LEAVES,
    PLAIN_NODES,
    PLAIN_TIMED,
    TIMED,
)

DISTURBANCES = ("nothing", "crash", "crash", "fresh workers", "deployments", "late workers", "retry")
FORMS = ("named", "named", "declared", "undo")
"""How a program writes its steps. With "declared", each deployment switches to or from ``task.step``."""


@dataclasses.dataclass
class Program:
    seed: str
    source: str
    is_plain: bool
    version: int | None
    disturbance: str
    at_step: int
    """The number of the step in which the worker dies, or that fails the attempt."""
    is_rolled_back: bool
    timed: frozenset[str]
    """The functions whose values depend on timing."""
    form: str

    def __str__(self):
        ending = "a rollback" if self.is_rolled_back else "a signal"
        story = f"{self.disturbance} at step {self.at_step}, then {ending}"
        return f"program {self.seed} with {self.form} steps: {story}\n{self.source}"


def generate(seed, number):
    chance = random.Random(f"{seed}/{number}")
    is_plain = number % 4 == 3
    leaves, nodes = (PLAIN_LEAVES, PLAIN_NODES) if is_plain else (LEAVES, NODES)
    functions, timed = [], set()

    def build(depth, *, in_step=False):
        names = [*nodes, "sequence", "sequence"] if depth else [*leaves, *["step"] * 5, "task.sleep"]
        name = chance.choice([one for one in names if not (in_step and one in OUTSIDE_STEPS)])
        timed_before = len(timed)
        body = textwrap.dedent((nodes if depth else leaves)[name]).strip()
        body = body.replace("MS", str(chance.randint(6, 24) / 1000))
        for hole in ("A(", "B("):
            if hole in body:
                inner_depth = chance.choice([depth - 1, chance.randrange(depth)])
                body = body.replace(
                    hole, build(inner_depth, in_step=in_step or name == "inside a step") + "("
                )
        own = f"n{len(functions) + 1}"
        if name in (PLAIN_TIMED if is_plain else TIMED) or len(timed) > timed_before:
            timed.add(own)
        head = f"{'' if is_plain else 'async '}def {own}(at):  # {name}"
        functions.append(f"@watched\n{head}\n{textwrap.indent(body, '    ')}\n")
        return own

    top = build(chance.choice([0, 1, 1, 1, 1, 1, 2, 2, 2, 2, 3, 3]))
    return Program(
        seed=f"{seed}/{number}",
        source="".join(functions) + f"main = {top}\n",
        is_plain=is_plain,
        version=chance.choice([None, 1]),
        disturbance=chance.choice(DISTURBANCES),
        at_step=chance.randint(1, len(functions) + 1),
        is_rolled_back=chance.random() < 0.2,
        timed=frozenset(timed),
        form=chance.choice(FORMS),
    )
