"""A codec for apps of which only some tests are about codecs."""

from flowfabric.codec import Encrypt

CLASSIFIED = "classified"


class EncryptClassified(Encrypt):
    """Encrypts only the values that contain ``CLASSIFIED``. It uses no thread, so runs stay reproducible."""

    def __init__(self):
        super().__init__({"test": bytes(32)})

    async def encode(self, data):
        return super().encode(data) if CLASSIFIED.encode() in data else None

    async def decode(self, data):
        return super().decode(data)

    digest = None
    """Without a keyed digest, the journal keeps the fingerprints that other tests rely on."""
