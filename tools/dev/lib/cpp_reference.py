"""Adds Doxygen's reference of the public headers to the documentation. A hook of mkdocs.yml."""
import pathlib
import re
import subprocess

ROOT = pathlib.Path(__file__).resolve().parents[3]


def on_post_build(config):
    headers = re.findall(r"(?m)^ +(\S+\.h)$", (ROOT / "tools/dev/cmake/public_headers.cmake").read_text())
    settings = f"""
        PROJECT_NAME = agon
        INPUT = {" ".join(headers)}
        OUTPUT_DIRECTORY = "{config["site_dir"]}/reference"
        HTML_OUTPUT = cpp
        GENERATE_LATEX = NO
        HAVE_DOT = NO
        QUIET = YES
        WARN_AS_ERROR = FAIL_ON_WARNINGS
        EXTRACT_ALL = YES
        JAVADOC_AUTOBRIEF = YES
        SORT_MEMBER_DOCS = NO
        STRIP_FROM_INC_PATH = .
        MACRO_EXPANSION = YES
        EXCLUDE_SYMBOLS = agon::detail
    """
    subprocess.run(["doxygen", "-"], input=settings, text=True, cwd=ROOT, check=True)
