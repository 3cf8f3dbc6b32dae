#!/usr/bin/env python3
"""Checks that the agent's modules follow their layers, that no object is too large, and that nothing decides by a message's words."""

import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

AGENT = Path("node-agent/agent/src")
WARDENS = Path("ipc-home/wardens/src")
FORWARDING = Path("ipc-home/src")
ARCHITECTURE = Path("docs/internals/architecture.md")
PRODUCT = [Path(name) for name in ("transport", "migration", "ipc-home", "node-agent", "tui")]
RELEASED_TEXTS = Path("migration/machine/src/reason/released.rs")

# The most methods of one type that may take `&mut self`.
MUTATING_METHODS_MAX = 50


def sources(root: Path) -> Iterator[tuple[Path, str]]:
    """Yields the product's files below root, without their tests and comments."""
    for path in sorted(root.rglob("*.rs")):
        if not {"target", "tests", "tests.rs", "fuzz.rs", "reference"} & set(path.parts):
            text = path.read_text().split("#[cfg(test)]\nmod tests {")[0]
            yield path, re.sub(r"(?m)^ *//.*", "", text)


def read_layers() -> list[str]:
    """Returns the modules in the table of layers, from the lowest."""
    section = ARCHITECTURE.read_text().split("## The agent's layers\n")[1].split("\n## ")[0]
    rows = [row.split("|")[2] for row in section.splitlines() if row.startswith("|")]
    return [name for row in rows for name in re.findall(r"`(\w+)`", row)]


def imports(path: Path, text: str) -> set[str]:
    """Returns the first part of each path that starts at the crate's root."""
    depth = len(path.relative_to(AGENT).parts) - (path.name == "mod.rs")
    root = rf"(?<![:\w])(?:crate::|(?:super::){{{depth}}})"
    names = set(re.findall(root + r"(\w+)", text))
    for group in re.findall(root + r"\{([^;]*)\};", text):
        while "{" in group:
            group = re.sub(r"\{[^{}]*\}", "", group)
        names.update(item.strip().split("::")[0] for item in group.split(",") if item.strip())
    return names


def check_layers() -> Iterator[str]:
    layers = read_layers()
    modules = {path.stem for path in AGENT.iterdir()} - {"lib", "tests"}
    for name in sorted(modules ^ set(layers)):
        yield f"{ARCHITECTURE}: the table of layers and {AGENT} differ in `{name}`"
    for path, text in sources(AGENT):
        module = Path(path.relative_to(AGENT).parts[0]).stem
        if module in layers:
            for name in sorted(imports(path, text) - set(layers[: layers.index(module) + 1])):
                yield f"{path}: `{module}` imports `{name}`, which is not listed before it in {ARCHITECTURE}"


def check_objects(root: Path) -> Iterator[str]:
    counts: Counter[str] = Counter()
    for _, text in sources(root):
        for name, body in re.findall(r"(?ms)^impl(?:<[^\n]*?>)? (?:\w+::)*(\w+)(?:<[^\n]*>)? \{\n(.*?)^\}", text):
            counts[name] += len(re.findall(r"\(\s*&(?:'\w+ )?mut self\s*[,)]", body))
    for name, count in counts.items():
        if count > MUTATING_METHODS_MAX:
            yield f"{root}: {count} methods can change all of `{name}`; move them to parts that own their state"


def check_text_matching() -> Iterator[str]:
    files = [found for root in PRODUCT for found in sources(root) if found[0] != RELEASED_TEXTS]
    phrase = r'"[^"\n]*[A-Za-z]{2},? [a-z]{2}[^"\n]*"'
    constant = rf"const (\w+_\w+): &str =\s+{phrase}"
    constants = [name for _, text in files for name in re.findall(constant, text)]
    words = rf"&?(?:format!\()?(?:{phrase}|(?:\w+::)*(?:{'|'.join(constants)})\b)"
    search = r"\.(?:contains|starts_with|ends_with|strip_prefix|strip_suffix|r?split_once|r?find)\("
    in_message = rf"\b(?:note|reason|refusal|obstacle){search}(?!\"; \")|\.to_string\(\)\.contains\("
    matching = rf"{search}\s*{words}|[=!]= \[?{words}|^ *{words} (?:=>|\|)|{in_message}"
    for path, text in files:
        for found in re.finditer(matching, text, re.MULTILINE):
            line = text.count("\n", 0, found.start()) + 1
            yield f"{path}:{line}: `{found[0].strip()}` depends on a message's words; match on its ReasonCode"


def main() -> int:
    objects = [fault for root in (AGENT, WARDENS, FORWARDING) for fault in check_objects(root)]
    faults = [*check_layers(), *objects, *check_text_matching()]
    for fault in faults:
        print(fault, file=sys.stderr)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
