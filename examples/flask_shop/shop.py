"""A Flask shop whose orders are fulfilled in the background."""

from datetime import timedelta

from flask import Blueprint, Flask, current_app, request
from flask_sqlalchemy import SQLAlchemy

from flowfabric import SyncTask, step
from flowfabric.integrations.flask import init_app
from flowfabric.sync import FlowFabric

db = SQLAlchemy()
ff = FlowFabric()  # stores its runs in flowfabric.db; set FF_URL for another store
views = Blueprint("shop", __name__, cli_group=None)


def create_app(**config) -> Flask:
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///shop.db"
    app.config.from_prefixed_env()
    app.config.update(config)
    app.register_blueprint(views)
    db.init_app(app)
    init_app(ff, app)
    return app


class Order(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    status = db.Column(db.String, default="new")
    items = db.relationship("Item", order_by="Item.id")


class Item(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    order_id = db.Column(db.ForeignKey("order.id"))
    name = db.Column(db.String)
    is_packed = db.Column(db.Boolean, default=False)


@ff.handler
def fulfil(task: SyncTask, order_id: int) -> None:
    item_ids = list_items(order_id)
    task.map(pack, item_ids, concurrency=4)
    set_status(order_id, "shipped")
    task.sleep(timedelta(days=14))  # the period for returns
    set_status(order_id, "closed")


@step
def list_items(order_id: int) -> list[int]:
    return [item.id for item in db.session.get_one(Order, order_id).items]


@step
def pack(item_id: int) -> None:
    db.session.get_one(Item, item_id).is_packed = True
    db.session.commit()


@step
def set_status(order_id: int, status: str) -> None:
    db.session.get_one(Order, order_id).status = status
    db.session.commit()
    current_app.logger.info("order %d is %s", order_id, status)


@views.post("/orders")
def place_order():
    order = Order(items=[Item(name=name) for name in request.form.getlist("item")])
    db.session.add(order)
    db.session.commit()
    ff.submit(fulfil, order.id, idempotency_key=f"order-{order.id}")
    return {"id": order.id}, 202


@views.get("/orders/<int:order_id>")
def show_order(order_id: int):
    order = db.get_or_404(Order, order_id)
    return {"status": order.status, "packed": [item.name for item in order.items if item.is_packed]}


@views.cli.command("create-tables")
def create_tables() -> None:
    db.create_all()
