"""Declares the C extension module. Without a compiler, the build skips it, and tierd uses its Python code."""

import shutil
from glob import glob

from setuptools import Extension, setup
from setuptools.command.build import build


class CleanBuild(build):
    """Discards the previous build in a checkout, whose removed modules setuptools would install again."""

    def run(self) -> None:
        shutil.rmtree(self.build_lib, ignore_errors=True)
        super().run()


setup(
    cmdclass={"build": CleanBuild},
    ext_modules=[
        Extension(
            "tierd.native._compiled",
            sorted(glob("tierd/native/*.c")),
            depends=sorted(glob("tierd/native/*.h")),
            extra_compile_args=["-std=gnu23", "-O2", "-fvisibility=hidden"],
            optional=True,
        )
    ],
)
