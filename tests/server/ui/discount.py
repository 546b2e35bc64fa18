"""An answer with a validator, which only the handler's process can run."""

import pydantic


class Discount(pydantic.BaseModel):
    approved: bool
    percent: int = 0

    @pydantic.field_validator("percent")
    @classmethod
    def is_modest(cls, percent):
        if percent > 50:
            raise ValueError("too generous")
        return percent
