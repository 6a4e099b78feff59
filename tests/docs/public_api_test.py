#!/usr/bin/env python3
"""Compares the names in the installed headers with the two lists in docs/reference/cpp.md."""
import functools
import pathlib
import re
import sys
import unittest

try:
    from cxxheaderparser.simple import parse_string
except ImportError:
    parse_string = None

ROOT = pathlib.Path(__file__).resolve().parents[2]
PAGE = "docs/reference/cpp.md"
INSTALLED = re.findall(r"(?m)^ +(\S+\.h)$", (ROOT / "tools/dev/cmake/public_headers.cmake").read_text())


def name_of(qualified):
    return qualified.segments[-1].name


def members_of(scope):
    """Returns the docstring of each member that users or subclasses see, by name. Overloads may share one."""
    members = [(name_of(method.name), method) for method in scope.methods if not method.destructor]
    members += [(field.name, field) for field in scope.fields]
    members += [(name_of(nested.class_decl.typename), nested.class_decl) for nested in scope.classes]
    members += [(name_of(enum.typename), enum) for enum in scope.enums]
    return docstrings((name, member) for name, member in members if member.access != "private")


def docstrings(declarations):
    found = {}
    for name, declaration in declarations:
        found[name] = found.get(name) or declaration.doxygen or ""
    return found


@functools.cache
def namespace_of(header):
    """Parses the part of the namespace agon that a header shows to Doxygen."""
    text = re.sub(r"(?s)/// @cond INTERNAL.*?/// @endcond", "", (ROOT / header).read_text())
    text = re.sub(r"(?m)^#(.*\\\n)*.*\n|\bAGON_[A-Z_]+(\(\w+\))?", "", text)  # directives and macros
    text = re.sub(r"(///<.*\n)", r"\1\n", text)  # The parser would join it with the next member's docstring.
    return parse_string(text + "namespace agon {}").namespace.namespaces["agon"]


def names_of(header):
    """Returns the docstring of each name that a header defines directly in the namespace agon."""
    namespace = namespace_of(header)
    declarations = [(name_of(scope.class_decl.typename), scope.class_decl) for scope in namespace.classes]
    declarations += [(name_of(enum.typename), enum) for enum in namespace.enums]
    declarations += [(name_of(one.name), one) for one in namespace.functions + namespace.variables]
    declarations += [(alias.alias, alias) for alias in namespace.using_alias]
    return docstrings(declarations)


def table(heading):
    """Returns the rows under a heading of the page. A cell is the list of its words in backquotes."""
    section = (ROOT / PAGE).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    rows = [line.split("|")[1:-1] for line in section.splitlines() if line.startswith("| `")]
    return [[re.findall(r"`([^`]+)`", cell) for cell in row] for row in rows]


def included_by(header):
    included = {header}
    for other in re.findall(r'#include "(.+)"', (ROOT / header).read_text()):
        included |= included_by(other)
    return included


@unittest.skipUnless(parse_string, "needs cxxheaderparser")
class PublicApi(unittest.TestCase):
    maxDiff = None

    def test_the_page_lists_every_installed_name_once(self):
        listed = [(row[0][0], name) for row in table("Stable names") + table("Experimental names") for name in row[1]]
        installed = [(header, name) for header in INSTALLED for name in names_of(header)]
        self.assertCountEqual(listed, installed, f"move a new name to `detail` or to an internal header, or list it in {PAGE}")

    def test_the_stable_members_exist_and_have_docstrings(self):
        for [header], names, members in table("Stable names"):
            if not members:
                continue
            [scope] = [scope for scope in namespace_of(header).classes if [name_of(scope.class_decl.typename)] == names]
            found = members_of(scope)
            with self.subTest(names[0]):
                self.assertEqual([member for member in members if member not in found], [], "a stable member is gone")
                self.assertEqual([member for member in members if not found[member]], [], "a docstring is missing")

    def test_every_docstring_begins_with_a_verb(self):
        wrong = [f"{header}: {name}" for header in INSTALLED for name, docstring in names_of(header).items()
                 if not re.match(r"/// (Is|[A-Z][a-z]+(s|ly [a-z]+s))\b", docstring)]
        self.assertEqual(wrong, [], 'expected a beginning such as "Returns" or "Holds"')

    def test_a_training_loop_sees_only_headers_with_stable_names(self):
        stable = {row[0][0] for row in table("Stable names")}
        self.assertEqual(included_by("engine/engine.h") - stable, {"engine/engine.h", "engine/random.h"})


if __name__ == "__main__":
    unittest.main(argv=[sys.argv[0], *sys.argv[2:]])  # without the build folder
