"""Creates a conda environment with py-rattler, where conda is not installed. Usage: create-environment.py FILE PREFIX"""
import asyncio
import sys

import rattler
import yaml


async def create(path, prefix):
    with open(path, encoding="utf-8") as file:
        environment = yaml.safe_load(file)
    channels = [channel for channel in environment["channels"] if channel != "nodefaults"]
    records = await rattler.solve(channels, environment["dependencies"], virtual_packages=rattler.VirtualPackage.detect())
    await rattler.install(records, prefix, show_progress=False)


asyncio.run(create(*sys.argv[1:]))
