"""The two digests that identify a worker's code.

The *source digest* decides whether arguments have drifted. It covers the text of the modules that define and
register the handlers, every package that those import, and the installed libraries. Imports are read from the
text, not from ``sys.modules``. So a module that is imported inside a function counts, and a worker, a web
server and ``flowfabric check`` get the same digest.

The *release* also changes with every new copy of a loaded file, which may come with other settings or data.
"""

import hashlib
import importlib.util
import os
import re
import secrets
import site
import sys
import sysconfig
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

lazy from flowfabric.handlers import Handler
lazy from flowfabric.handlers.origins import SourceFile

_IMPORT: Final = re.compile(r"""from +(\w+)[\w.]* +import|import(?: +|\w+\(\s*f?["'])([\w., ]+)""")
"""An import statement, or a call such as ``import_module("plugins.mail")``."""
_LOCAL_FILES: Final = (re.compile(rb"\n(?:\.\./|__editable__).*"), re.compile(rb"\.dist-info/.*"))
"""The lines of a wheel's ``RECORD`` for scripts, editable hooks and metadata, which contain local paths."""
_THIS_PROCESS: Final = secrets.token_hex(8)


class _Text(NamedTuple):
    digest: str
    imports: frozenset[str]


def release_of(kinds: frozenset[str]) -> str:
    """Return a digest of the kinds and of the loaded files."""
    return hashlib.sha256(repr([sorted(kinds), loaded_files()]).encode()).hexdigest()[:16]


@cache
def loaded_files() -> str:
    """Return a digest of each loaded module's path, size and modification time, as of the first call."""
    digest = hashlib.sha256()
    for path in sorted({getattr(module, "__file__", None) or "" for module in list(sys.modules.values())}):
        try:
            stat = Path(path).stat()
        except OSError:  # The module is inside an archive, or its file has been deleted.
            continue
        digest.update(f"{path} {stat.st_size} {stat.st_mtime_ns}\n".encode(errors="replace"))
    return digest.hexdigest()


def source_digest_of(handlers: Mapping[str, Handler[..., Any]]) -> str:
    """Return the handlers' source digest. If one has no readable source, no other process has it."""
    parts = {_libraries()}
    own: set[SourceFile] = set()
    registering: set[SourceFile] = set()
    for kind, handler in handlers.items():
        source, code, callers = handler.origin
        has_text = source is not None and Path(source.path).is_file()
        parts.add(f"{kind} {code and code.co_firstlineno} {has_text or (_THIS_PROCESS, hash(code))}")
        own.update(filter(None, [source]))
        registering.update(callers)

    imports = {name.partition(".")[0] for name in _django_modules()}
    for source in own | {source for source in registering if not is_installed(source.path)}:
        path = Path(source.path)
        text = _text_of([path], path.parent)
        parts.add(text.digest)
        imports |= {source.package, *text.imports}
    own_packages, seen = {source.package for source in own}, {"", "flowfabric", "__main__"}
    while imports := imports - seen:
        seen.add(name := imports.pop())
        for location in _locations_of(name):
            if name in own_packages or not is_installed(location):
                text = _package_at(Path(location))
                parts.add(text.digest)
                imports |= text.imports
    return hashlib.sha256(ascii(sorted(parts)).encode()).hexdigest()[:16]


def with_revisions(digest: str, handlers: Mapping[str, Handler[..., Any]]) -> str:
    """Return a digest that also covers the handlers that an interactive session has defined again."""
    revisions = sorted(handler.revision for handler in handlers.values() if handler.revision)
    return hashlib.sha256(ascii([digest, revisions]).encode()).hexdigest()[:16] if revisions else digest


def _django_modules() -> list[str]:
    """Return the modules that Django imports by name: its settings and the installed apps."""
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    apps = registry.app_configs.values() if registry else ()
    return [os.environ.get("DJANGO_SETTINGS_MODULE", ""), *(app.name for app in apps)]


def _locations_of(name: str) -> list[str]:
    """Return the folders of a top-level package, or the file of a module, without importing it."""
    try:
        spec = importlib.util.find_spec(name)
    except ImportError, ValueError:
        return []
    if spec is None:
        return []
    return list(
        spec.submodule_search_locations or ([spec.origin] if spec.origin and spec.has_location else [])
    )


@cache
def is_installed(location: str) -> bool:
    """Return whether a file belongs to Python or to an installed library."""
    path = Path(location)
    return not {"site-packages", "dist-packages"}.isdisjoint(path.parts) or any(
        path.is_relative_to(folder) for folder in _python_folders()
    )


@cache
def _python_folders() -> tuple[str, str]:
    return sysconfig.get_path("stdlib"), sysconfig.get_path("scripts")


@cache
def _package_at(root: Path) -> _Text:
    """Read a package or a module once, since a process keeps the code that it has imported."""
    files = [root] if root.is_file() else []
    seen = set()
    for folder, folders, names in os.walk(root, followlinks=True):
        if (target := os.path.realpath(folder)) in seen:
            folders.clear()
            continue
        seen.add(target)
        folders[:] = sorted(one for one in folders if one.isidentifier() and one != "node_modules")
        files += [Path(folder, name) for name in names if name.endswith(".py")]
    return _text_of(sorted(files), root.parent)


def _text_of(files: Iterable[Path], base: Path) -> _Text:
    digest, imports = hashlib.sha256(), set[str]()
    for file in files:
        with suppress(OSError):  # Python could not import it either.
            text = file.read_text("utf-8-sig", "surrogateescape")
            digest.update(f"{file.relative_to(base)}\0{text}\0".encode(errors="surrogateescape"))
            for package, listed in _IMPORT.findall(text):
                imports.update(re.findall(r"(?:^|,) *(\w+)", package or listed))
    return _Text(digest.hexdigest(), frozenset(imports))


@cache
def _libraries() -> str:
    """Return Python's version, and a checksum of the file hashes that each library's installer has listed."""
    digests = set()
    for folder in {*site.getsitepackages(), *([site.getusersitepackages()] if site.ENABLE_USER_SITE else [])}:
        for record in Path(folder).glob("*.dist-info/RECORD"):
            with suppress(OSError):
                listed = b"\n" + record.read_bytes()
                for local in _LOCAL_FILES:
                    listed = local.sub(b"", listed)
                digests.add(zlib.crc32(listed))
    return f"{sys.version_info[:2]} {sorted(digests)}"
