"""Types that exist only for type checkers, in ``_typing.pyi``.

This empty module gives them a place in the import layers. Without it, their imports would count as imports of
the whole package.
"""
