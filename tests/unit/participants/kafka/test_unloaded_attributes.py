"""No JSON lacks the expired attributes of a SQLAlchemy object, at any depth."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Iterable
from types import MappingProxyType
from typing import Annotated, Any, ClassVar

import msgspec
import pydantic
import pytest
import sqlmodel
from sqlalchemy import Column, String, create_engine, orm

from syncpoint import TransactionError
from syncpoint.participants.kafka.json_values import RejectedValue, encode_json
from syncpoint.saga.serialization.values import RecordedValueCodec


class Table(sqlmodel.SQLModel, registry=orm.registry()):
    pass


class PublicArticle(Table):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)


class Article(PublicArticle, table=True):
    title: str = ""
    secret: str = sqlmodel.Field(default="", exclude=True)


class Review(Table, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    article_id: int = sqlmodel.Field(default=1, foreign_key="article.id")
    article: Article = sqlmodel.Relationship()


BODY = Column("body", String)


class Document(Table, table=True):
    __mapper_args__: ClassVar = {"properties": {"body": orm.deferred(BODY)}}
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    body: str = sqlmodel.Field(default="", sa_column=BODY)


class MappedBase(orm.MappedAsDataclass, orm.DeclarativeBase):
    pass


class Note(MappedBase):
    __tablename__ = "note"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    title: orm.Mapped[str] = orm.mapped_column(default="")


@dataclasses.dataclass
class Box:
    content: Any


@pydantic.dataclasses.dataclass
class Parcel:
    content: Any


class Envelope(msgspec.Struct):
    content: Any


class Event(pydantic.BaseModel, extra="allow"):
    content: Any = None


def wrap_in_field(annotation, content, **options):
    field = annotation, pydantic.Field(**options)
    return pydantic.create_model("Wrapper", content=field)(content=content)


@pytest.fixture
def session():
    engine = create_engine("sqlite://")
    Table.metadata.create_all(engine)
    MappedBase.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add_all([Article(id=1, title="chair"), Note(id=1, title="chair")])
        session.commit()
        yield session
    engine.dispose()


def expire_by_commit(session, cls=Article):
    row = session.get(cls, 1)
    session.commit()
    return row


def expire_title(session, cls=Article):
    row = session.get(cls, 1)
    session.expire(row, ["title"])
    return row


def defer_title(session, cls=Article):
    return session.get(cls, 1, options=[orm.defer(cls.title)])


UNLOADERS = [expire_by_commit, expire_title]
CONTAINERS = {
    "none": lambda row: row,
    "list": lambda row: [1, row],
    "dict": lambda row: {"rows": (row,)},
    "mapping": lambda row: MappingProxyType({"row": row}),
    "dataclass": lambda row: Box([row]),
    "struct": lambda row: Envelope({"row": row}),
    "model": lambda row: Event(content=[row]),
    "typed field": lambda row: wrap_in_field(list[pydantic.InstanceOf[type(row)]], [row]),
    "extra field": lambda row: Event(other=row),
    "root model": lambda row: pydantic.RootModel[Any]([row]),
    "Pydantic dataclass": lambda row: Parcel(row),
    "mixed": lambda row: Envelope(Event(content=Box(row))),
}


@pytest.mark.parametrize("unload", UNLOADERS)
@pytest.mark.parametrize("container", CONTAINERS)
def test_unloaded_model_is_rejected_until_it_is_refreshed(session, unload, container):
    row = unload(session)
    value = CONTAINERS[container](row)
    rejected = encode_json(value, None)
    assert isinstance(rejected, RejectedValue)
    assert f"Article.{'id' if unload is expire_by_commit else 'title'} is not" in rejected.reason
    assert "session.refresh()" in rejected.reason
    assert "title" not in vars(row)
    session.refresh(row)
    assert b'"title":"chair"' in encode_json(value, None)


@pytest.mark.parametrize("unload", UNLOADERS)
def test_unloaded_model_in_an_iterable_is_rejected_until_it_is_refreshed(session, unload):
    row = unload(session)
    annotation = Iterable[pydantic.InstanceOf[Article]]
    assert "session.refresh()" in encode_json(wrap_in_field(annotation, [row]), None).reason
    session.refresh(row)
    assert b'"title":"chair"' in encode_json(wrap_in_field(annotation, [row]), None)


@pytest.mark.parametrize("unload", UNLOADERS)
@pytest.mark.parametrize("container", ["none", "dataclass", "struct", "model"])
def test_mapped_dataclass_is_loaded_or_rejected(session, unload, container):
    wrap = CONTAINERS[container]
    assert b'"title":"chair"' in encode_json(wrap(unload(session, Note)), None)
    session.expunge_all()
    detached = unload(session, Note)
    session.expunge_all()
    assert "is not loaded" in encode_json(wrap(detached), None).reason


def serialize_with(function):
    return Annotated[Article, pydantic.PlainSerializer(function)]


def add_title(row, serialize):
    return serialize(row) | {"name": row.title}


def expire_secret(session):
    row = session.get(Article, 1)
    session.expire(row, ["secret"])
    return row


class Page(pydantic.BaseModel):
    content: Any
    numbers: Iterable[int]


CORRECT_VALUES = {
    "iterator beside it": (
        lambda it: Page(content=expire_secret(it), numbers=[1, 2]),
        {"content": {"id": 1, "title": "chair"}, "numbers": [1, 2]},
    ),
    "new object": (lambda _: Article(title="a"), {"id": None, "title": "a"}),
    "model_construct": (lambda _: Line.model_construct(count=1), {"count": 1}),
    "column that the query left out": (defer_title, {"id": 1}),
    "excluded column": (expire_secret, {"id": 1, "title": "chair"}),
    "excluded object": (lambda it: wrap_in_field(Article, expire_title(it), exclude=True), {}),
    "NaN beside it": (
        lambda it: Box([math.nan, expire_secret(it)]),
        {"content": ["NaN", {"id": 1, "title": "chair"}]},
    ),
    "serializer that ignores it": (
        lambda it: wrap_in_field(serialize_with(lambda row: row.id), expire_title(it)),
        {"content": 1},
    ),
    "serializer that loads it": (
        lambda it: wrap_in_field(serialize_with(lambda row: row.title), expire_by_commit(it)),
        {"content": "chair"},
    ),
    "serializer that loads it last": (
        lambda it: wrap_in_field(
            Annotated[Article, pydantic.WrapSerializer(add_title)], expire_by_commit(it)
        ),
        {"content": {"id": 1, "title": "chair", "name": "chair"}},
    ),
}


class Line(pydantic.BaseModel):
    count: int
    title: str


@pytest.mark.parametrize("case", CORRECT_VALUES)
def test_value_that_lacks_nothing_is_encoded(session, case):
    create, expected = CORRECT_VALUES[case]
    assert json.loads(encode_json(create(session), None)) == expected


def test_row_in_a_field_of_its_base_class_is_rejected(session):
    value = wrap_in_field(PublicArticle, session.get(Article, 1))
    assert "PublicArticle would lose title:" in encode_json(value, None).reason


def test_refreshed_row_is_encoded_without_the_column_that_its_model_defers(session):
    session.add(row := Document(id=1, body="long"))
    session.commit()
    assert "Document.id is not loaded" in encode_json(row, None).reason
    session.refresh(row)
    assert json.loads(encode_json(row, None)) == {"id": 1}


def test_serializer_that_dumps_an_unloaded_model_is_rejected(session):
    value = wrap_in_field(serialize_with(lambda row: row.model_dump()), expire_title(session))
    assert "Article.title is not loaded" in encode_json(value, None).reason


def test_serializer_whose_output_varies_needs_no_excluded_column(session):
    numbers = iter(range(10))
    annotation = serialize_with(lambda row: row.model_dump() | {"number": next(numbers)})
    sent = json.loads(encode_json(wrap_in_field(annotation, expire_secret(session)), None))
    assert sent == {"content": {"id": 1, "title": "chair", "number": 0}}


def test_lazy_load_does_not_empty_an_iterator(session):
    row = wrap_in_field(serialize_with(lambda row: row.title), expire_title(session))
    rejected = encode_json(Page(content=row, numbers=[1, 2]), None)
    assert isinstance(rejected, RejectedValue)
    assert "Article.title is not loaded" in rejected.reason


class Wrapper(pydantic.BaseModel):
    _row: Any = None

    @pydantic.model_serializer
    def serialize(self):
        return self._row


def test_private_attribute_is_rejected_if_a_serializer_sends_it(session):
    wrapper = Wrapper()
    wrapper._row = expire_title(session)
    assert "Article.title is not loaded" in encode_json(wrapper, None).reason


class ReviewedArticle(pydantic.BaseModel):
    review: Review

    @pydantic.field_serializer("review")
    def serialize(self, review):
        return review.article


def test_related_row_is_rejected_only_if_a_serializer_sends_it(session):
    session.add(review := Review(id=1))
    session.flush()
    session.expire(review.article, ["title"])
    assert json.loads(encode_json(review, None)) == {"id": 1, "article_id": 1}
    rejected = encode_json(ReviewedArticle(review=review), None)
    assert "Article.title is not loaded" in rejected.reason


class Summary(pydantic.BaseModel):
    title: str = "untitled"


@dataclasses.dataclass
class Change:
    row: dict


class Report(pydantic.BaseModel):
    row: Summary


@pytest.mark.parametrize("unload", UNLOADERS)
@pytest.mark.parametrize("annotation", [Change, Report])
def test_saga_value_is_not_converted_without_its_attributes(session, unload, annotation):
    codec = RecordedValueCodec(annotation, "the result")
    with pytest.raises(TransactionError, match=r"Article\.\w+ is not loaded.*refresh"):
        codec.encode({"row": unload(session)})


def test_lazy_load_of_a_mapped_dataclass_keeps_an_iterator(session):
    page = Page(content=expire_title(session, Note), numbers=[1, 2])
    sent = json.loads(encode_json(page, None))
    assert sent == {"content": {"id": 1, "title": "chair"}, "numbers": [1, 2]}


def test_expired_row_is_rejected_after_its_insert_was_rolled_back(session):
    session.add(row := Article(id=2, title="desk"))
    session.flush()
    session.expire(row)
    session.rollback()
    assert isinstance(encode_json(row, None), RejectedValue)
