"""Standard input on which a command asks its question."""

import io


class Terminal(io.StringIO):
    def isatty(self):
        return True
