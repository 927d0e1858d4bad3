"""Adds the compiled BPF programs to the package, so that gale needs no compiler where it is installed.

It also adds the systemd units, for `gale-ctl cluster init`, and the manual, which messages cite. Everything else about
the package is in pyproject.toml. An editable installation compiles nothing, because its sources are going to change. If
the programs cannot be compiled, the build fails, because pip would hide a warning.
"""

import os
import shutil
import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

sys.path.insert(0, str(Path(__file__).parent))

from gale.dataplane.programs.builds import all_builds
from gale.errors import GaleError
from gale.linux.bpf import shipped
from gale.linux.bpf.package_build import compile_into

ADVICE = (
    "Install BCC and the kernel's user API headers (apt-get install python3-bpfcc linux-libc-dev), or install a wheel "
    "that was built on another machine. If you need only gale-ctl, set GALE_WITHOUT_PROGRAMS=1."
)


class BuildWithPrograms(build_py):
    """This is the step of setuptools that collects the package's files, followed by the compilation."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:
            return
        shutil.copytree("systemd", Path(self.build_lib, "gale", "units"), dirs_exist_ok=True)
        for page in (*Path().glob("docs/*.md"), *Path().glob("docs/reference/*.md")):
            copy = Path(self.build_lib, "gale", page)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(page, copy)
        folder = Path(self.build_lib, "gale", shipped.DIRECTORY.name)
        if os.environ.get("GALE_WITHOUT_PROGRAMS") == "1":
            shutil.rmtree(folder, ignore_errors=True)
            return
        try:
            compile_into(folder, all_builds())
        except GaleError as error:
            sys.exit(f"error: gale's BPF programs cannot be compiled: {error}. {ADVICE}")


setup(cmdclass={"build_py": BuildWithPrograms})
