from datetime import timedelta

from shop import create_app, db, ff

from flowfabric.testing import simulate


def test_an_order_is_shipped_now_and_closed_later(tmp_path):
    app = create_app(TESTING=True, SQLALCHEMY_DATABASE_URI=f"sqlite:///{tmp_path}/shop.db")
    with app.app_context():
        db.create_all()
    client = app.test_client()

    with simulate(ff) as sim:
        client.post("/orders", data={"item": ["lamp", "desk"]})
        sim.settle()
        assert client.get("/orders/1").json == {"status": "shipped", "packed": ["lamp", "desk"]}

        sim.advance(timedelta(days=14))
        assert client.get("/orders/1").json["status"] == "closed"
        assert sim.warnings == []
