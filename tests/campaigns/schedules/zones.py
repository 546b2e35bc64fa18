"""A machine whose time zone database lacks one zone."""

import zoneinfo

ODD_ZONE = "Asia/Tokyo"


def lose_zone(monkeypatch):
    real = zoneinfo.ZoneInfo
    monkeypatch.setattr(zoneinfo, "ZoneInfo", lambda key: real("Not/Installed" if key == ODD_ZONE else key))
