"""Applications without Syncpoint, to which the framework guides add publishing."""

from __future__ import annotations

DJANGO_SETTINGS = """
import os
from psycopg.conninfo import conninfo_to_dict
url = conninfo_to_dict(os.environ["LOG_URL"])
ALLOWED_HOSTS = ["testserver"]
INSTALLED_APPS += ["orders"]
ROOT_URLCONF = "orders.views"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": url.pop("dbname")}}
DATABASES["default"].update({key.upper(): value for key, value in url.items()})
"""

DJANGO = {
    "orders/__init__.py": "",
    "orders/models.py": """\
from django.db import models
from django.db.models.signals import post_save
from django.dispatch import receiver


class Order(models.Model):
    status = models.TextField(default="new")


@receiver(post_save, sender=Order)
def order_saved(instance, **kwargs):
    if instance.status == "invalid":
        raise ValueError(instance.status)
""",
    "orders/admin.py": """
from django.contrib import admin
from orders.models import Order

@admin.action
def mark_paid(model_admin, request, queryset):
    for order in queryset:
        order.status = "paid"
        order.save()

admin.site.register(Order, actions=[mark_paid])
""",
    "orders/views.py": """
from django.contrib import admin
from django.http import HttpResponse
from django.urls import path
from orders.models import Order

def place(request, status):
    return HttpResponse(str(Order.objects.create(status=status).pk))

urlpatterns = [path("admin/", admin.site.urls), path("orders/<status>", place)]
""",
    "orders/tests.py": """
from django.contrib.auth.models import User
from django.test import Client, TestCase
from orders.models import Order

def order_and_pay():
    client = Client(raise_request_exception=False)
    client.force_login(User.objects.create_superuser("admin"))
    pk = int(client.post("/orders/new").content)
    assert client.post("/orders/invalid").status_code == 500
    client.post(f"/admin/orders/order/{pk}/change/", {"status": "checked"})
    client.post("/admin/orders/order/", {"action": "mark_paid", "_selected_action": pk})
    assert Order.objects.get(pk=pk).status == "paid"

class OrderTest(TestCase):
    def test_order_is_paid(self):
        order_and_pay()
""",
}

TABLES = """
CREATE TABLE orders (item text PRIMARY KEY);
CREATE TABLE shipment (item text);
CREATE TABLE charge (key text PRIMARY KEY, item text)
"""

_PAYMENTS = """
import os
import psycopg

def charge(item, key):
    with psycopg.connect(os.environ["LOG_URL"]) as provider:
        provider.execute("INSERT INTO charge VALUES (%s, %s) ON CONFLICT DO NOTHING", (key, item))
"""

_MODELS = """
class Order(Base):
    __tablename__ = "orders"
    item = sa.Column(sa.Text, primary_key=True)

class Shipment(Base):
    __tablename__ = "shipment"
    item = sa.Column(sa.Text, primary_key=True)
"""

_ALEMBIC = "[alembic]\nscript_location = migrations\nprepend_sys_path = .\npath_separator = os\n"

FASTAPI = {
    "alembic.ini": _ALEMBIC,
    "migrations/env.py": """
import asyncio
from alembic import context
from shop.database import engine

def migrate(connection):
    context.configure(connection)
    context.run_migrations()

async def main():
    async with engine.begin() as connection:
        await connection.run_sync(migrate)
    await engine.dispose()

asyncio.run(main())
""",
    "shop/__init__.py": "",
    "shop/payments.py": _PAYMENTS.replace("def charge", "async def charge"),
    "shop/database.py": f"""
import os
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import declarative_base

engine = create_async_engine(os.environ["LOG_URL"].replace("postgresql", "postgresql+asyncpg"))
Session = async_sessionmaker(engine)
Base = declarative_base()
{_MODELS}
async def get_session():
    async with Session() as session:
        yield session
""",
    "conftest.py": """
import pytest
from shop.database import Session, engine

@pytest.fixture
async def session():
    async with engine.connect() as connection, connection.begin() as transaction:
        async with Session(bind=connection, join_transaction_mode="create_savepoint") as session:
            yield session
        await transaction.rollback()
    await engine.dispose()
""",
    "client.py": """
from fastapi.testclient import TestClient
from shop.main import app

with TestClient(app, raise_server_exceptions=False) as client:
    assert [client.post("/orders?item=desk").status_code for _ in range(2)] == [200, 500]
""",
}

FLASK = {
    "alembic.ini": _ALEMBIC,
    "migrations/env.py": """
import sqlalchemy as sa
from alembic import context
from shop.database import url

with sa.create_engine(url).begin() as connection:
    context.configure(connection)
    context.run_migrations()
""",
    "shop/payments.py": _PAYMENTS,
    "shop/__init__.py": """
from flask import Flask
from shop.database import db, url

def create_app():
    from shop.views import orders

    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = url
    db.init_app(app)
    app.register_blueprint(orders)
    return app
""",
    "shop/database.py": f"""
import os
import sqlalchemy as sa
from flask_sqlalchemy import SQLAlchemy

url = os.environ["LOG_URL"].replace("postgresql", "postgresql+psycopg2")
db = SQLAlchemy()
Base = db.Model
{_MODELS}""",
    "conftest.py": """
import pytest
from shop import create_app
from shop.database import db

@pytest.fixture
def client():
    app = create_app()
    with app.app_context(), db.engine.connect() as connection, connection.begin() as transaction:
        db.engines[None] = connection
        yield app.test_client()
        db.session.close()
        transaction.rollback()
""",
    "client.py": """
from shop import create_app

client = create_app().test_client()
assert [client.post("/orders/desk").status_code for _ in range(2)] == [201, 500]
""",
}
