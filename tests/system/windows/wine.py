"""Windows CPython under Wine, in ``.windows``. It needs ``wine``, ``micromamba``, ``uv`` and ``ld``."""

import ctypes
import hashlib
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.project.tree import ROOT

HOME = ROOT / ".windows"
PYTHON, PREFIX = HOME / "python", HOME / "prefix"
PACKAGES = PYTHON / "Lib" / "site-packages"
WORK = HOME / "work"
"""The drive ``E:``, for the scenes' files. The checkout is ``D:``."""
SCRIPTS = "D:\\.windows\\venv\\Scripts"
ENCODING = "cp1252"
"""Of the output that goes to a pipe."""
KEPT_VARIABLES = ("HOME", "PATH", "TERM", "USER")
"""Others, such as ``SSL_CERT_FILE``, name files that do not exist there."""
ADDR_NO_RANDOMIZE = 0x0040000
VERSION = "3.14"
"""The newest Python for Windows that conda-forge has. ``python315.py`` stands in for the rest."""


def environment(**more):
    return {
        **{name: os.environ[name] for name in KEPT_VARIABLES if name in os.environ},
        "WINEPREFIX": str(PREFIX),
        "WINEDEBUG": "-all",
        "LC_ALL": "C.UTF-8",
        # Without winedevice.exe, imports take half the time. With Wine's own C library, numpy aborts.
        "WINEDLLOVERRIDES": "mscoree,mshtml,winedevice.exe=;ucrtbase=n,b",
        **more,
    }


def installed(program, *arguments):
    """Return a command for a program of the virtual environment that has the wheel."""
    return ["wine", f"{SCRIPTS}\\{program}.exe", *arguments]


def run_python(*arguments):
    """Run Windows Python on the checkout's source, and return its exit code."""
    command = ["wine", str(PYTHON / "python.exe"), "-u", *arguments]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    # Python does not start if its output goes to a Linux file.
    with subprocess.Popen(command, cwd=ROOT, env=environment(PYTHONPATH="D:\\src"), **pipes) as process:
        while data := process.stdout.read1():
            print(data.decode(ENCODING, "replace").replace("\r", ""), end="", flush=True)
    return process.returncode


def set_up():
    """Create what is missing or outdated."""
    for program in ("wine", "wineserver", "micromamba", "ld"):
        if shutil.which(program) is None:
            sys.exit(
                f"{program} is missing. On Debian, install wine, wine64 and binutils, and get micromamba."
            )
    WORK.mkdir(parents=True, exist_ok=True)
    if not (PYTHON / "python.exe").exists():
        _run(
            "micromamba",
            "create",
            "-qy",
            "-p",
            PYTHON,
            "--platform",
            "win-64",
            "-c",
            "conda-forge",
            f"python={VERSION}",
        )
    # Wine 8 aborts in CopyFile2 and in WMI queries. `shutil` and `platform` can do without them.
    hiding = 'import sys, _winapi; vars(_winapi).pop("CopyFile2", None); sys.modules["_wmi"] = None\n'
    (PACKAGES / "wine.pth").write_text(f"{hiding}import python315\n", encoding="utf-8")
    shutil.copy(Path(__file__).with_name("python315.py"), PACKAGES)
    if not (PREFIX / "dosdevices" / "e:").is_symlink():
        _create_prefix()
    pins = (ROOT / "requirements" / "dev.txt").read_text(encoding="utf-8")
    stamp = HOME / f"packages-{hashlib.sha256(pins.encode()).hexdigest()[:16]}"
    if not stamp.exists():
        _install("--require-hashes", "-r", ROOT / "requirements" / "dev.txt")
        stamp.touch()


def install_wheel():
    """Install the checkout's wheel into a virtual environment, with pip, as a user does."""
    shutil.rmtree(HOME / "dist", ignore_errors=True)
    _run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", HOME / "dist")
    [wheel] = (HOME / "dist").glob("*.whl")
    assert not run_python("-m", "venv", "--clear", "--without-pip", "--system-site-packages", ".windows/venv")
    command = installed(
        "python",
        "-m",
        "pip",
        "install",
        "-Iq",
        "--no-deps",
        "--no-index",
        "--no-compile",
        "--ignore-requires-python",
    )
    _run(*command, wheel.relative_to(ROOT), env=environment(), input=b"", capture_output=True)


@contextmanager
def running():
    """Keep this prefix's server up, and end it afterwards with all its processes."""
    _use_fixed_addresses()
    _run("wineserver", "-p", env=environment(), check=False)
    try:
        _run(
            "wine",
            "cmd",
            "/c",
            "ver",
            env=environment(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        yield
    finally:
        _run("wineserver", "-k", env=environment(), check=False)


def _use_fixed_addresses():
    """Turn address randomization off for the programs that this thread starts, as ``setarch -R`` does.

    Debian's Wine has no preloader that reserves the addresses that it needs. Where Linux has taken one,
    the process ends with "failed to map the shared user data", or its parent reports "Internal error".
    """
    if ctypes.CDLL(None).personality(ADDR_NO_RANDOMIZE) < 0:
        print("This system insists on random addresses, so a few of Wine's processes may fail to start.")


def _create_prefix():
    _use_fixed_addresses()
    quiet = {"env": environment(), "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    _run("wine", "wineboot", "--init", **quiet)
    _run("wine", "winecfg", "-v", "win10", **quiet)
    # pydantic and cryptography need this library, which Wine 8 lacks.
    library = PREFIX / "drive_c" / "windows" / "system32" / "bcryptprimitives.dll"
    if not library.exists():
        exports = "LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"
        (HOME / "prng.def").write_text(exports, encoding="utf-8")
        _run("ld", "-m", "i386pep", "--shared", "-e", "0", "-o", library, HOME / "prng.def")
    _run("wineserver", "-k", env=environment(), check=False)
    drives = PREFIX / "dosdevices"
    (drives / "z:").unlink(missing_ok=True)  # With it, Linux's own files would exist.
    for letter, folder in (("d:", ROOT), ("e:", WORK)):
        (drives / letter).unlink(missing_ok=True)
        (drives / letter).symlink_to(folder)


def _install(*arguments):
    windows = (
        "--python-platform",
        "x86_64-pc-windows-msvc",
        "--python-version",
        VERSION,
        "--only-binary",
        ":all:",
    )
    _run("requirements/install", ".venv", "--quiet", *windows, "--target", PACKAGES, *arguments)


def _run(*command, check=True, **options):
    subprocess.run([str(word) for word in command], cwd=ROOT, check=check, **options)
