"""Reads the forms of a page, and submits them as a browser does."""

from html.parser import HTMLParser


class HtmlForm(HTMLParser):
    """The last POST form of a page's main part."""

    def __init__(self, page):
        super().__init__()
        self.action, self.controls, self.values, self.texts = "", {}, {}, {}
        self._open = self._select = self._id = None
        self.feed(page.partition("<main")[2].partition("</main")[0])

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        name, self._id = attributes.get("name"), attributes.get("id")
        if tag == "form" and attributes.get("method") == "post":
            self.action, self.controls, self.values = attributes["action"], {}, {}
        elif tag == "option":
            self.controls[self._select].setdefault("options", []).append(attributes["value"])
            if "selected" in attributes:
                self.values[self._select] = attributes["value"]
        elif tag in ("input", "select", "textarea") and name:
            self.controls[name] = {"tag": tag, **attributes}
            if attributes.get("type") != "checkbox":
                self.values[name] = attributes.get("value", "")
            elif "checked" in attributes:
                self.values[name] = "on"
            self._select, self._open = name, name if tag == "textarea" else None

    def handle_data(self, data):
        if self._open:
            self.values[self._open] = data.removeprefix("\n").replace("\r\n", "\n").replace("\n", "\r\n")
        elif self._id:
            self.texts[self._id] = data

    def handle_endtag(self, tag):
        self._open = self._id = None

    @property
    def errors(self):
        """The text that describes each invalid control first."""
        return {
            name: self.texts[control["aria-describedby"].split()[0]]
            for name, control in self.controls.items()
            if control.get("aria-invalid")
        }

    async def send(self, client, changes=()):
        data = {name: text for name, text in (self.values | dict(changes)).items() if text is not None}
        return await client.post(self.action, data=data)


async def open_form(client, address):
    response = await client.get(address)
    assert response.status_code == 200, response.text
    return HtmlForm(response.text)
