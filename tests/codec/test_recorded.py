"""A recorded value keeps its fields, although the code of its class runs again whenever it is decoded."""

import asyncio
from dataclasses import dataclass, field
from datetime import datetime
from typing import Annotated
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from flowfabric import FlowFabric, SyncTask, Task
from flowfabric.codec import Encrypt, decode_result, encode_result
from flowfabric.codec.json_readers import reader_of
from flowfabric.codec.recorded import runs_own_code
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.testing import simulate

world = {"size": 0}


@pytest.fixture(autouse=True)
def first_size():
    world["size"] = 1_000


def measure(_=None):
    return world["size"]


@dataclass
class Computed:
    size: int = field(init=False, default=0)

    def __post_init__(self):
        self.size = measure()


@dataclass(frozen=True, slots=True)
class Uncompared:
    size: int = field(default=0, compare=False)

    def __post_init__(self):
        object.__setattr__(self, "size", measure())


@attrs.define
class AttrsHook:
    size: int = attrs.field(init=False, default=0)

    def __attrs_post_init__(self):
        self.size = measure()


@attrs.frozen
class AttrsPrivate:
    _size: int = attrs.field(default=0, converter=measure)

    @property
    def size(self):
        return self._size


class Struct(msgspec.Struct, rename="upper"):
    size: int = 0

    def __post_init__(self):
        self.size = measure()


class ArrayStruct(msgspec.Struct, array_like=True, tag=True):
    name: str = "scan"
    size: int = 0

    def __post_init__(self):
        self.size = measure()


class ModelValidator(pydantic.BaseModel):
    size: int = 0

    @pydantic.model_validator(mode="after")
    def fill(self):
        self.size = measure()
        return self


class ModelHook(pydantic.BaseModel):
    size: int = 0

    def model_post_init(self, _):
        self.size = measure()


class AnnotatedField(pydantic.BaseModel, frozen=True, validate_default=True):
    size: Annotated[int, pydantic.AfterValidator(measure)] = 0


@pydantic.dataclasses.dataclass
class PydanticDataclass:
    size: int = pydantic.Field(default=0, validate_default=True)

    @pydantic.field_validator("size")
    @classmethod
    def fill(cls, _):
        return measure()


KINDS = [
    Computed,
    Uncompared,
    AttrsHook,
    AttrsPrivate,
    Struct,
    ArrayStruct,
    ModelValidator,
    ModelHook,
    AnnotatedField,
    PydanticDataclass,
]


def read_later(value, kind):
    stored = encode_result(value, kind, "step")
    world["size"] = 300
    return decode_result(*stored, kind, keeps_fields=True)


@pytest.mark.central
@pytest.mark.parametrize("kind", KINDS)
def test_a_result_keeps_its_fields_at_any_depth(kind):
    outer = msgspec.defstruct("Outer", [("items", dict[str, list[tuple[int, kind | None]]])])
    read = read_later(outer({"a": [(1, None), (2, kind())]}), outer)
    assert (type(read.items["a"][1][1]), read.items["a"][1][1].size) == (kind, 1_000)
    world["size"] = 1_000
    assert read_later(kind(), kind).size == 1_000


@pytest.mark.parametrize("kind", [Computed, ModelValidator, PydanticDataclass])
def test_a_result_keeps_its_fields_inside_a_model(kind):
    outer = pydantic.create_model("Outer", items=(list[kind], ...))
    root = pydantic.RootModel[list[outer]]
    assert read_later(root([outer(items=[kind()])]), root).root[0].items[0].size == 1_000


def test_a_result_keeps_the_fields_of_a_subclass_and_of_the_items_of_a_set():
    @dataclass
    class Base:
        name: str

    @dataclass
    class Measured(Base):
        size: int = 0

        def __post_init__(self):
            self.size = measure()

    assert read_later(Measured("scan"), Base).size == 1_000
    world["size"] = 1_000
    assert [item.size for item in read_later({Uncompared()}, set[Uncompared])] == [1_000]


def test_a_restored_time_keeps_its_zone():
    @dataclass
    class Stamped:
        at: datetime = field(init=False)

        def __post_init__(self):
            self.at = datetime.fromtimestamp(measure(), ZoneInfo("Europe/Paris"))

    at = read_later(Stamped(), Stamped).at
    assert (at.timestamp(), at.tzinfo) == (1_000, ZoneInfo("Europe/Paris"))


class Email(pydantic.BaseModel):
    address: Annotated[str, pydantic.AfterValidator(str.lower)]


def test_plain_data_that_is_returned_for_a_model_is_stored_as_its_validators_leave_it():
    assert read_later([{"address": "Ada@Example.com"}], list[Email])[0].address == "ada@example.com"


def test_a_type_that_only_the_reader_names_validates_the_fields_that_are_not_computed():
    @dataclass
    class Upload(Computed):
        name: str = ""

        def __post_init__(self):
            super().__post_init__()
            self.name = self.name.lower()

    read = decode_result(b'{"size":5,"name":"SCAN"}', "json", Upload, is_own_type=False)
    assert (read.size, read.name) == (5, "scan")


def test_a_validator_may_convert_a_stored_field_of_another_type():
    class Tags(pydantic.BaseModel):
        names: Annotated[list[str], pydantic.BeforeValidator(str.split)]
        size: Annotated[int, pydantic.AfterValidator(measure)]
        added: int = 7

    read = decode_result(b'{"names":"a b","size":5}', "json", Tags, keeps_fields=True)
    assert (read.names, read.size, read.added) == (["a", "b"], 5, 7)


def test_a_field_with_a_serializer_is_never_given_its_stored_form():
    class Price(pydantic.BaseModel):
        euros: Annotated[int, pydantic.BeforeValidator(measure), pydantic.PlainSerializer(lambda n: n * 100)]

    assert read_later(Price(euros=0), Price).euros != 100_000


async def sizes_in_two_runs(ff, handler, *args, **options):
    async with simulate(ff) as sim:
        run = await ff.submit(handler, *args, **options)
        await sim.settle()
        world["size"] = 300
        return await run.result()


async def test_a_reader_validates_the_plain_data_of_a_result_and_of_a_state():
    ff = FlowFabric()

    @ff.handler(lock="user")
    async def sign_up(task: Task):
        await task.set_state({"address": "Ada@Example.com"})
        return {"address": "Ada@Example.com", "state": (await task.state(Email)).address}

    async with simulate(ff):
        run = await ff.submit(sign_up)
        assert (await run.result())["state"] == "ada@example.com"
        assert (await ff.run(run.execution_id, result_type=Email).result()).address == "ada@example.com"


@pytest.mark.parametrize("kind", [Computed, AttrsHook])
async def test_steps_children_and_the_state_give_a_rerun_the_same_fields(kind):
    ff = FlowFabric()

    def make() -> kind:
        return kind()

    child = ff.handler(make)

    @ff.handler(lock="scan")
    async def keep(task: Task):
        await task.set_state(kind())

    @ff.handler(lock="scan")
    async def read(task: Task):
        values = [await task.step("make", make), await task.call(child), await task.state(kind)]
        values += await task.map(child, [None])
        await task.sleep(5)
        return [value.size for value in values]

    @ff.on_start
    async def submit_first():
        await ff.submit(keep)

    assert await sizes_in_two_runs(ff, read) == [1_000] * 4


@pytest.mark.parametrize("kind", KINDS)
async def test_an_input_gives_a_rerun_the_same_fields(kind):
    ff = FlowFabric()

    @ff.handler
    async def one(task: Task, upload: kind):
        await task.sleep(5)
        return upload.size

    assert await sizes_in_two_runs(ff, one, kind()) == 1_000


@dataclass
class DataclassDefault:
    size: int = field(default_factory=measure)


@attrs.define
class AttrsDefault:
    size: int = attrs.Factory(measure)


class StructDefault(msgspec.Struct):
    size: int = msgspec.field(default_factory=measure)


class ModelDefault(pydantic.BaseModel):
    size: int = pydantic.Field(default_factory=lambda: world["size"])


@pydantic.dataclasses.dataclass
class PydanticDataclassDefault:
    size: int = field(default_factory=measure)


@pytest.mark.parametrize(
    "kind", [DataclassDefault, AttrsDefault, StructDefault, ModelDefault, PydanticDataclassDefault]
)
async def test_the_computed_default_of_an_omitted_field_is_the_same_in_a_rerun(kind):
    ff = FlowFabric()

    def make() -> kind:
        return {}

    child = ff.handler(make)

    @ff.handler
    async def read(task: Task, upload: kind):
        await ff.run(task.execution_id).signal("upload", {})
        signal = await task.wait_for_signal("upload", payload_type=kind)
        values = [upload, signal.payload, await task.step("make", make), await task.call(child)]
        await task.sleep(5)
        return [value.size for value in values]

    assert await sizes_in_two_runs(ff, "read", {}) == [1_000] * 4


def test_a_default_that_is_an_empty_container_needs_no_record():
    @dataclass
    class Basket:
        items: list[str] = field(default_factory=list)

    assert not runs_own_code(reader_of(Basket))


class Login(pydantic.BaseModel):
    email: Email
    password: pydantic.SecretStr
    size: Annotated[int, pydantic.AfterValidator(measure)]


async def test_a_sender_cannot_overrule_validators_and_the_journal_gets_no_secret():
    ff, seen = FlowFabric(), []

    @ff.handler
    def several(task: SyncTask, logins: list[Login], upload: Computed):
        [login] = logins
        seen.append((login.email.address, login.password.get_secret_value(), login.size, upload.size))
        task.sleep(5)

    login = {"email": {"address": "Ada@Example.com"}, "password": "hunter2", "size": 1}
    async with simulate(ff) as sim:
        sender = FlowFabric()
        await sim.deploy(sender)
        run = await sender.submit("several", {"logins": [login], "upload": {"size": 1}})
        await sim.deploy(ff)
        await sim.settle()
        world["size"] = 300
        await sim.advance(5)
        journal = await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
    assert seen == [("ada@example.com", "hunter2", 1_000, 1_000)] * 2
    assert [b"hunter2" in entry.value for entry in journal.entries if entry.role == "decoded"] == [False]


async def test_a_corrected_input_is_decoded_anew_and_then_kept():
    ff, seen = FlowFabric(codec=Encrypt({"k1": bytes(32)})), []

    @ff.handler
    async def send(task: Task, email: Email, upload: Computed):
        seen.append((email.address, upload.size))
        if "@" not in email.address:
            raise ValueError("no address")
        await task.sleep(5)

    async with simulate(ff) as sim:
        run = await ff.submit(send.bind(Email(address="Ada"), Computed()))
        await run.wait()
        world["size"] = 500
        await run.replay(keep_journal=True, input=send.bind(Email(address="Ada@Example.com"), Computed()))
        await sim.settle()
        world["size"] = 300
        await run.result()
        assert await run.steps() == []
    assert seen == [("ada", 1_000), ("ada@example.com", 500), ("ada@example.com", 500)]


class Checked(ModelValidator):
    approved: bool = True
    email: Email


@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_signals_and_answers_give_a_rerun_the_same_fields(is_concurrent):
    ff = FlowFabric()

    @ff.handler
    async def receive(task: Task):
        async def upload():
            return await task.wait_for_signal("upload", payload_type=Computed)

        async def check():
            return await task.wait_for_approval("check", payload_type=Checked)

        if is_concurrent:
            signal, decision = await asyncio.gather(upload(), check())
        else:
            signal, decision = await upload(), await check()
        await task.sleep(5)
        [answer] = decision.answers
        return [signal.payload.size, answer.payload.size, answer.payload.email.address]

    async with simulate(ff) as sim:
        sim.answers.update(upload={"size": 1}, check={"approved": True, "email": {"address": "Ada@X"}})
        run = await ff.submit(receive)
        await sim.settle()
        world["size"] = 300
        assert await run.result() == [1_000, 1_000, "ada@x"]
