"""Declares the C extension module. Without a compiler, the build skips it, and tierd uses its Python code."""

from glob import glob

from setuptools import Extension, setup

setup(
    ext_modules=[
        Extension(
            "tierd.native._compiled",
            sorted(glob("tierd/native/*.c")),
            depends=sorted(glob("tierd/native/*.h")),
            extra_compile_args=["-O2", "-fvisibility=hidden"],
            optional=True,
        )
    ]
)
