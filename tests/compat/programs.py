"""Installs and runs the third-party programs that the tests use. A failed installation fails the test."""

import contextlib
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

COMPAT = Path(__file__).resolve().parent
ROOT = COMPAT.parents[1]

PIP = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]


def run(*command, variables=None, cwd=None, timeout=None):
    """Runs a program with `variables` added to its environment. Raises an exception if it fails."""
    __tracebackhide__ = True
    words = [str(word) for word in command]
    environment = os.environ | {name: str(value) for name, value in (variables or {}).items()}

    result = subprocess.run(words, env=environment, cwd=cwd, stdin=subprocess.DEVNULL, timeout=timeout, check=False)
    assert result.returncode == 0, f"`{' '.join(words)}` exited with {result.returncode}"


def kill_group(process):
    """Kills a process that was started in its own session, and the workers that it has left behind."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class Installer:
    """Packages by name. The latest releases from PyPI and npm go into `directory`, once for each set of names."""

    def __init__(self, directory):
        self.directory = directory
        self.installed = {}

    def python(self, *packages):
        """Returns the interpreter of a virtual environment with only these packages."""
        key = ("python", *packages)
        if key not in self.installed:
            python = self._new_directory() / "bin/python"
            run(sys.executable, "-m", "venv", "--without-pip", python.parents[1])
            run(*PIP, "--python", python, "install", "--no-compile", *packages)
            self.installed[key] = python

        return self.installed[key]

    def node(self, *packages, scripts=None):
        """Returns a directory with these packages in its `node_modules`, and with a copy of the files in `scripts`.

        The scripts are copied because ES modules ignore `NODE_PATH`.
        """
        key = ("node", *packages)
        if key not in self.installed:
            prefix = self._new_directory()
            run("npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", prefix, *packages)
            self.installed[key] = prefix

        if scripts:
            shutil.copytree(scripts, self.installed[key], dirs_exist_ok=True)
        return self.installed[key]

    def debian(self, *packages):
        """Installs the packages on this machine if any is missing, which needs root."""
        if subprocess.run(["dpkg", "--status", *packages], capture_output=True, check=False).returncode == 0:
            return

        run("apt-get", "update", "-qq")
        run("apt-get", "install", "-y", "-qq", "--no-install-recommends", *packages, variables={"DEBIAN_FRONTEND": "noninteractive"})

    def conda(self, package, prefix):
        """Returns the `bin` directory of `prefix`, after installing a conda-forge package there unless it exists."""
        if not (prefix / "bin").exists():
            run("micromamba", "create", "--quiet", "--yes", "--prefix", prefix, "--override-channels", "--channel", "conda-forge", package)

        return prefix / "bin"

    def python_source(self, package):
        """Returns a directory with the package's source distribution, unpacked."""
        key = ("python_source", package)
        if key not in self.installed:
            downloads = self._new_directory()
            run(*PIP, "download", "--no-binary", package, "--no-deps", "--dest", downloads, package)

            (archive,) = downloads.glob("*.tar.gz")
            self.installed[key] = self._unpack(archive)

        return self.installed[key]

    def debian_source(self, package):
        """Returns a new directory with the upstream sources of a Debian source package, from this machine's mirror."""
        release = platform.freedesktop_os_release()["VERSION_CODENAME"]
        query = ["--no-release-info", "--format", "$(REPO_URI)", "Created-By: Packages", f"Release: {release}", "Component: main"]
        mirror = min(subprocess.check_output(["apt-get", "indextargets", *query], text=True).split())

        # Private lists leave the machine's APT configuration unchanged.
        downloads = self._new_directory()
        (downloads / "lists/partial").mkdir(parents=True)
        (downloads / "sources.list").write_text(f"deb-src {mirror} {release} main\n")
        settings = {
            "Dir::Etc::SourceList": downloads / "sources.list",
            "Dir::Etc::SourceParts": "/dev/null",
            "Dir::State::Lists": downloads / "lists",
            "APT::Sandbox::User": "root",
        }
        apt = ["apt-get", "-qq", *(f"--option={name}={value}" for name, value in settings.items())]

        run(*apt, "update")
        run(*apt, "source", "--download-only", package, cwd=downloads)

        (archive,) = (path for path in downloads.glob("*.orig.tar.*") if path.suffix != ".asc")
        return self._unpack(archive)

    def _unpack(self, archive):
        sources = self._new_directory()
        run("tar", "-xf", archive, "-C", sources, "--strip-components", 1)
        return sources

    def _new_directory(self):
        return Path(tempfile.mkdtemp(dir=self.directory))
