"""For generated types and values, a handler reads back what ``publish`` was given."""

import random
from collections.abc import Callable
from dataclasses import field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Annotated, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pydantic
from pydantic.alias_generators import to_camel

from broker_ext.testing import BackgroundBroker
from broker_ext.values.payloads import with_sorted_sets


class Power(Enum):
    ON = "ON"
    ONE = "1"
    BLANK = ' "a" '


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Drawn(NamedTuple):
    """A type, and a function that draws one of its values."""

    kind: object
    draw: Callable[[], object]


class Types:
    """Draws the types that the manual allows.

    library: "msgspec" or "pydantic", which cannot read each other's classes. Or "model" inside a
        model, which has its own JSON for bytes.
    """

    def __init__(self, chance):
        self.chance = chance

    def text(self):
        return "".join(self.chance.choices('a1 "\\\n\0ü{', k=self.chance.randint(1, 5)))

    def single(self, library):
        chance = self.chance

        def number():
            return chance.uniform(-1, 1) * 10 ** chance.randint(-30, 30)

        def moment():
            return datetime.fromtimestamp(chance.uniform(0, 4e9), UTC)

        kinds = [
            (float, number),
            (int, lambda: chance.randint(-(2**63), 2**63) >> chance.randrange(64)),
            (bool, lambda: chance.random() < 0.5),
            (str, self.text),
            (Decimal, lambda: Decimal(chance.randint(-9999, 9999)) / 100),
            (datetime, moment),
            (date, lambda: moment().date()),
            (timedelta, lambda: timedelta(milliseconds=chance.randrange(10**9))),
            (UUID, lambda: UUID(int=chance.getrandbits(128))),
            (Power, lambda: chance.choice(list(Power))),
            (Level, lambda: chance.choice(list(Level))),
            (float | Literal["n/a", "off"], lambda: chance.choice([number(), "n/a", "off"])),
        ]
        if library != "model":
            kinds.append((bytes, lambda: chance.randbytes(chance.randint(1, 5))))
        if library != "msgspec":
            kinds.append((pydantic.FiniteFloat, number))
        return Drawn(*chance.choice(kinds))

    def any(self, library, depth):
        chance = self.chance
        form = chance.choice(["single", "container", "record", "record"]) if depth else "single"
        if form == "single":
            return self.single(library)
        return getattr(self, form)(library, depth - 1)

    def container(self, library, depth):
        (kind, draw), (key, draw_key) = self.any(library, depth), self.single(library)

        def some(function):
            return [function() for _ in range(self.chance.randrange(4))]

        forms = [
            (list[kind], lambda: some(draw)),
            (list[kind | None], lambda: [None, draw()]),
            (dict[str, kind], lambda: {self.text(): one for one in some(draw)}),
            (tuple[key, kind], lambda: (draw_key(), draw())),
            (set[key], lambda: set(some(draw_key))),
        ]
        return Drawn(*self.chance.choice(forms))

    def record(self, library, depth):
        forms = {
            "msgspec": ["plain", "computed", "keys", "struct"],
            "pydantic": ["plain", "computed", "keys", "alias", "camel", "model", "checked"],
            "model": ["model"],
        }
        form = self.chance.choice(forms[library])
        inner = "model" if form in {"model", "checked"} else library
        fields = {f"field_{n}": self.any(inner, depth) for n in range(self.chance.randint(1, 3))}
        kind = self.record_class(form, {name: one.kind for name, one in fields.items()})
        return Drawn(kind, lambda: kind(**{name: one.draw() for name, one in fields.items()}))

    def record_class(self, form, kinds):
        if form == "keys":
            return TypedDict("Keys", kinds)
        if form == "struct":
            return msgspec.defstruct("Fast", kinds.items(), rename="camel")
        if form == "model":
            return pydantic.create_model("Model", **kinds)
        if form == "alias":
            first = kinds["field_0"]
            kinds["field_0"] = Annotated[first, pydantic.Field(alias="First")]
        computed = [("is_new", bool, field(init=False, default=True))] if form == "computed" else []
        plain = make_dataclass("Plain", [*kinds.items(), *computed])
        if form == "camel":
            return pydantic.with_config(alias_generator=to_camel)(plain)
        return pydantic.dataclasses.dataclass(plain) if form == "checked" else plain


def test_a_handler_reads_back_what_was_published(seed):
    types = Types(random.Random(seed))  # noqa: S311
    cases = []
    with BackgroundBroker() as broker:
        for number in range(40):
            kind, draw = types.any(types.chance.choice(["msgspec", "pydantic"]), depth=3)
            values, got = [draw() for _ in range(3)], []
            broker.handler(str(number), str(number), payload=kind)(got.append)
            for value in *values, with_sorted_sets(values[0]):
                broker.publish(str(number), value)
            cases.append((kind, [*values, values[0]], got))
        broker.handlers_idle()
    for kind, values, got in cases:
        assert [one.data for one in got] == values, kind
