"""Prints a line for each of Slurm's commands, with the options and input variables in its manual page.

Usage: manual_pages.py DIRECTORY
"""

import gzip
import re
import sys
from pathlib import Path

COMMANDS = ["sacct", "sacctmgr", "sbatch", "scancel", "scontrol", "sinfo", "squeue", "srun", "sshare"]


def names(page: str) -> set[str]:
    found: set[str] = set()
    for section in re.split(r"\n\.SH +", page):
        title = section.split("\n")[0].strip('"')
        for tag in re.findall(r"\n\.TP.*\n(.*)", section):
            text = re.sub(r"\\f.", "", tag).replace("\\-", "-").strip()
            if title == "OPTIONS" and text.startswith("-"):
                found.update(re.findall(r"(?:^|, )(--\w[\w-]*|-\w\b)", text))
            elif "ENVIRONMENT" in title and "OUTPUT" not in title:
                found.update(re.findall(r"\b[A-Z]+_[A-Z0-9_]+", text))
    return found


for command in COMMANDS:
    with gzip.open(Path(sys.argv[1], f"{command}.1.gz"), "rt") as file:
        print(command, *sorted(names(file.read())))
