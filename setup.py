"""Compiles the modules that `tierd.native` lists. Without a C compiler, the build skips them, and their source runs."""

import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build import build
from setuptools.command.build_ext import build_ext

MODULES = runpy.run_path("tierd/native/__init__.py")["MODULES"]
RUNTIME = "tierd.native._cython_runtime"
"""Cython's own support code, which would otherwise be compiled again for each module."""
DIRECTIVES = "infer_types=True,wraparound=False,initializedcheck=False,cdivision=True,auto_pickle=False"
C_FLAGS = [
    "-O2",
    "-fpeel-loops",
    "-fno-strict-aliasing",  # views of several integer types share a buffer
    "-fvisibility=hidden",
    '-DCYTHON_SMALL_CODE=__attribute__((cold, optimize("O0")))',  # a module's initialization, which runs once
]
OWN_INLINE_FUNCTION = re.compile(r"^static CYTHON_INLINE (?=[\w *]+__pyx_f_)", re.MULTILINE)
"""Error handling makes these look too large to inline. Forcing that on Cython's helpers too would double the build."""


class CleanBuild(build):
    """Discards the previous build in a checkout, whose removed modules setuptools would install again."""

    def run(self) -> None:
        shutil.rmtree(self.build_lib, ignore_errors=True)
        super().run()


class CythonBuild(build_ext):
    """Translates and compiles the modules in parallel. The generated C stays in the build directory."""

    def build_extensions(self) -> None:
        if shutil.which(self.compiler.compiler_so[0]):
            self.parallel = os.process_cpu_count()
            super().build_extensions()

    def build_extension(self, ext: Extension) -> None:
        generated = Path(self.build_temp, *ext.name.split(".")).with_suffix(".c")
        generated.parent.mkdir(parents=True, exist_ok=True)
        if ext.name == RUNTIME:
            arguments = [f"--generate-shared={generated}"]
        else:
            arguments = [f"--shared={RUNTIME}", "--module-name", ext.name, "-X", DIRECTIVES, "-I.", "-o", generated]
        subprocess.run([sys.executable, "-m", "cython", *arguments, *ext.sources], check=True)  # noqa: S603
        generated.write_text(OWN_INLINE_FUNCTION.sub(r"\g<0>__attribute__((always_inline)) ", generated.read_text()))
        ext.sources = [str(generated)]
        super().build_extension(ext)


setup(
    cmdclass={"build": CleanBuild, "build_ext": CythonBuild},
    ext_modules=[
        Extension(
            name, [] if name == RUNTIME else [name.replace(".", "/") + ".py"], extra_compile_args=C_FLAGS, optional=True
        )
        for name in (RUNTIME, *MODULES)
    ],
)
