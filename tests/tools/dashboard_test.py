#!/usr/bin/env python3
"""agon's pages in Chromium: Lipizzaner's dashboard shows what the run has recorded, and no file can add markup.

    dashboard_test.py BUILD     a folder with bin/agon; exit code 77: no Selenium, Chromium or chromedriver here
"""
import base64
import json
import os
import pathlib
import random
import re
import shutil
import subprocess
import sys
import tempfile
import unittest

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
import interpreter  # noqa: E402

if not (interpreter.with_modules("selenium") and shutil.which("chromium") and shutil.which("chromedriver")):
    print("skipped: needs the packages python3-selenium, chromium and chromium-driver")
    sys.exit(77)
interpreter.require("selenium")
from selenium import webdriver  # noqa: E402
from selenium.common.exceptions import WebDriverException  # noqa: E402
from selenium.webdriver.chrome.service import Service  # noqa: E402
from selenium.webdriver.common.by import By  # noqa: E402
from selenium.webdriver.common.keys import Keys  # noqa: E402
from selenium.webdriver.support.ui import WebDriverWait  # noqa: E402

AGON = os.path.abspath(os.path.join(sys.argv.pop(1), "bin", "agon"))
TIMEOUT = 200
GRID = ["lipizzaner-ring-mlp", "--quiet", "--set", "run.threads=1", "world.workers=6", "data.fraction=0.02",
        "algorithm.fitness_batches=1", "algorithm.rate_mutation=0.05", "algorithm.mixture_sigma=0.2", "eval.samples=200",
        "run.evaluate_every=2", "run.sample_every=2"]
CELL_METRICS = ("loss_generator", "loss_discriminator", "learning_rate_generator", "learning_rate_discriminator")
READ_PAGE = """
const all = (selector, root = document) => [...root.querySelectorAll(selector)];
if (document.readyState === "loading") throw new Error("still loading");
const image = document.querySelector(".cell-samples img");
return {
  epoch: Number(document.querySelector("output").value),
  metric: document.querySelector("select").value,
  epochs: Number(document.querySelector("input").max) + 1,
  cell: all(".cells button").findIndex(button => button.getAttribute("aria-pressed") === "true"),
  values: all(".cells span").map(span => span.textContent),
  colors: all(".cells button").map(button => getComputedStyle(button).backgroundColor),
  tops: all(".cells button").map(button => button.offsetTop),
  image: image.hidden ? null : image.src,
  legends: Object.fromEntries(all(".history figure").map(figure => [figure.dataset.key, all("b", figure).map(b => b.textContent)])),
  lines: Object.fromEntries(all(".history figure").map(figure => [figure.dataset.key, figure.querySelector("g path").getAttribute("d")])),
};"""
# NAME_ATTACK leaves an attribute, adds an element and runs a script, all without a slash, so that it can name a folder.
NAME_ATTACK = "x data-attack \"' data-attack><img data-attack src=x onerror=window.attacked=1>&lt;"
ATTACK = "</script></style></title>" + NAME_ATTACK + "<script data-attack>window.attacked=1</script><!--"
ELEMENTS = set("""html head meta title style body h1 h2 h3 p b i small code pre span div section ul li table tbody tr th td details summary
    figure figcaption img svg g path circle text noscript script label select option input output button""".split())


def agon(*arguments):
    result = subprocess.run([AGON, *map(str, arguments)], capture_output=True, text=True, timeout=TIMEOUT)
    assert result.returncode == 0, result.stderr


def lines_of(run):
    return [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]


def recorded(run, key):
    """Returns the lists `key` ("cells" or "ranking") as {epoch: {cell: metrics}}."""
    return {line["iteration"]: {cell["cell"]: cell for cell in line[key]} for line in lines_of(run) if key in line}


def write_lines(run, lines):
    (run / "next").write_text("".join(json.dumps(line) + "\n" for line in lines))
    (run / "next").replace(run / "metrics.jsonl")


def poisoned(value, keep):
    """Returns JSON with ATTACK in each string, except under the keys `keep`, and in a twin of each key."""
    if isinstance(value, dict):
        return {key + suffix: item if key in keep and not suffix else poisoned(item, keep)
                for key, item in value.items() for suffix in ("", ATTACK)}
    if isinstance(value, list):
        return [poisoned(item, keep) for item in value]
    return value + ATTACK if isinstance(value, str) else value


def poison(run, keep):
    """Puts ATTACK into the keys and strings of a run's files, except for the values of the keys `keep`."""
    events = [{"kind": kind, "iteration": 6, "event": "", "worker": 0} for kind in ("settings", ATTACK)]
    write_lines(run, poisoned(lines_of(run) + events, keep))
    site = {"name": "", "state": "", "data": "", "workers": 6, "sent_bytes": 0, "received_bytes": 0}
    for name, more in ("summary.json", {}), ("status.json", {"sites": [site], "classes": [""]}):
        (run / name).write_text(json.dumps(poisoned(json.loads((run / name).read_text()) | more, keep)))
    quoted = json.dumps(ATTACK)
    config = re.sub(r'(?m)^(\w+) = ".*"', lambda line: line[0] if line[1] in keep else f"{line[1]} = {quoted}", (run / "config.toml").read_text())
    config = re.sub(r"(?m)^\[\w+\]$", lambda section: f"{section[0]}\n{quoted} = {quoted}", f"{config}\n[last]\n")
    (run / "config.toml").write_text(f"# {ATTACK}\n{config}[{quoted}]\nkey = {quoted}\n")


class Dashboard(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = pathlib.Path(tempfile.mkdtemp())
        cls.addClassCleanup(shutil.rmtree, cls.folder, ignore_errors=True)
        cls.trained = cls.folder / "grid"
        agon("train", *GRID, "--iterations", 6, "--out", cls.trained)
        options = webdriver.ChromeOptions()
        options.binary_location = shutil.which("chromium")
        for flag in ("headless", "no-sandbox", "disable-gpu", "disable-dev-shm-usage", "no-proxy-server", "window-size=1300,1200"):
            options.add_argument("--" + flag)
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:  # The driver is on localhost.
            del os.environ[name]
        cls.browser = webdriver.Chrome(service=Service(shutil.which("chromedriver")), options=options)
        cls.addClassCleanup(cls.browser.quit)

    def setUp(self):
        self.page = self.folder / (self.id() + ".html")

    def tearDown(self):
        self.assertEqual([entry for entry in self.browser.get_log("browser") if entry["source"] in ("javascript", "network", "security")], [])

    def copy(self, name):
        return shutil.copytree(self.trained, self.folder / name)

    def open(self, *runs):
        agon("report", *runs, "--out", self.page)
        self.browser.get(self.page.as_uri())

    def read(self):
        return self.browser.execute_script(READ_PAGE)

    def choose(self, cell, epoch, metric):
        """Selects with the mouse and the keyboard, and returns what the page then shows."""
        def find(selector):
            return self.browser.find_element(By.CSS_SELECTOR, selector)
        for key, value, action in (("metric", metric, lambda: find(f"option[value={metric}]").click()),
                                   ("epoch", epoch, lambda: find("input").send_keys(Keys.HOME + Keys.RIGHT * (epoch - 1))),
                                   ("cell", cell, lambda: find(f".cells button:nth-child({cell + 1})").click())):
            self.wait_for(lambda: self.read()[key] == value or action())
        return self.wait_for(self.read)

    def wait_for(self, condition):
        """Returns the first true result. Repeats a command that fails while the page is loading."""
        return WebDriverWait(self.browser, TIMEOUT, 0.05, [WebDriverException]).until(lambda _: condition())

    def assert_shows(self, texts, values):
        self.assertEqual(len(texts), len(values))
        for text, value in zip(texts, values):
            self.assertAlmostEqual(float(text.split(": ")[-1]), value, delta=0.0051 * abs(value))  # three digits

    def assert_harmless(self, *places, scripts=0):
        """Checks that the page has only agon's elements, and that each CSS selector in `places` shows the attack as text."""
        def select(selector, field):
            return self.browser.execute_script("return [...document.querySelectorAll(arguments[0])].map(e => e[arguments[1]])", selector, field)
        self.assertIsNone(self.browser.execute_script("return window.attacked"))
        self.assertEqual(select("[data-attack], [onerror]", "outerHTML"), [])
        self.assertLessEqual(set(select("*", "localName")), ELEMENTS)
        self.assertEqual(len(select("script", "localName")), scripts)
        for place in places:
            self.assertTrue(any(NAME_ATTACK in text for text in select(place, "textContent")), place)

    def assert_blocks_injection(self):
        """Checks that the page's policy stops markup that has got past the escaping."""
        self.assertEqual([entry for entry in self.browser.get_log("browser") if entry["source"] == "security"], [])
        injected = self.folder / "injected.html"
        markup = "<script>window.attacked=1</script><img src=grid/cells/000002-0.png id=local onload=window.attacked=1 onerror=window.attacked=1><base href=x/>"
        injected.write_text(self.page.read_text("utf-8").replace("<h1>", markup + "<h1>"), "utf-8")
        self.browser.get(injected.as_uri())
        self.assertEqual(self.browser.execute_script("return [window.attacked, local.naturalWidth, document.baseURI]"), [None, 0, injected.as_uri()])
        self.assertIn("Content Security Policy", str(self.browser.get_log("browser")))

    def test_shows_the_recorded_values(self):
        self.open(self.trained)
        cells, rankings = recorded(self.trained, "cells"), recorded(self.trained, "ranking")
        self.assertEqual([self.read()[key] for key in ("epoch", "epochs", "cell")], [6, 6, 0])

        shown = self.choose(4, 3, "loss_generator")
        self.assertEqual([top == shown["tops"][0] for top in shown["tops"]], [True] * 3 + [False] * 3)
        losses = [cells[3][cell]["loss_generator"] for cell in range(6)]
        self.assert_shows(shown["values"], losses)
        opacities = [float(re.search(r"([\d.]+)\)$", color)[1]) for color in shown["colors"]]
        self.assertEqual((opacities[losses.index(min(losses))], opacities[losses.index(max(losses))]), (0.7, 0.05))

        for key in CELL_METRICS:
            self.assert_shows(shown["legends"][key], [cells[3][4][key]])
            heights = [-float(point.split()[1]) for point in shown["lines"][key][1:].split("L")]
            history = [cells[epoch][4][key] for epoch in range(1, 7)]
            low, high = min(history), max(history)
            self.assertEqual(len(heights), 6)
            for height, value in zip(heights, history):
                self.assertAlmostEqual((height - min(heights)) * (high - low), (value - low) * (max(heights) - min(heights)), delta=0.2 * (high - low))
        self.assertEqual([text.split(":")[0] for text in shown["legends"]["mixture"]], ["cell 4", "cell 1", "cell 3", "cell 5"])
        self.assert_shows(shown["legends"]["mixture"], cells[3][4]["mixture_weights"])

        # Scores and samples are from epoch 2, the latest that has them.
        self.assert_shows(shown["legends"]["high_quality"], [rankings[2][4]["high_quality"]])
        self.assertEqual(base64.b64decode(shown["image"].split(",")[1]), (self.trained / "cells/000002-4.png").read_bytes())
        self.wait_for(lambda: self.browser.execute_script("return document.querySelector('.cell-samples img').naturalWidth"))
        self.assert_shows(self.choose(4, 6, "high_quality")["values"], [rankings[6][cell]["high_quality"] for cell in range(6)])
        shown = self.choose(4, 1, "high_quality")
        self.assertEqual((shown["values"], shown["image"]), (["–"] * 6, None))

    def test_failed_cell(self):
        run = self.folder / "crash"
        agon("train", *GRID, "world.crash_every=2", "--iterations", 3, "--out", run)
        [failed] = [line["worker"] for line in lines_of(run) if line.get("event") == "lost"]
        alive = [cell for cell in range(6) if cell != failed]
        self.assertEqual(sorted(path.name for path in (run / "cells").glob("000003-*")), [f"000003-{cell}.png" for cell in alive])
        for cell, metrics in recorded(run, "cells")[3].items():
            self.assertEqual(metrics["mixture_members"][0], cell)
            self.assertNotIn(failed, metrics["mixture_members"])
        self.open(run)
        self.assertEqual([cell for cell, text in enumerate(self.choose(failed, 3, "loss_generator")["values"]) if text != "–"], alive)
        self.assertNotIn("–", self.choose(failed, 1, "loss_generator")["values"])

    def test_resume_records_the_same(self):
        run = self.folder / "resumed"
        agon("train", *GRID, "--iterations", 4, "--out", run)
        (run / "cells/000005-0.png").write_text("left by a run that was killed")
        agon("train", *GRID, "--iterations", 6, "--out", run, "--resume")
        self.assertEqual(recorded(run, "cells"), recorded(self.trained, "cells"))
        images, expected = ({path.name: path.read_bytes() for path in (folder / "cells").iterdir()} for folder in (run, self.trained))
        self.assertTrue(images == expected, sorted(images))
        self.assertGreater(len({image for name, image in images.items() if name.startswith("000002")}), 1)

    def test_hostile_run_folder(self):
        attack = "<img src=x onerror=window.attacked=1>"
        run = self.copy(attack)
        lines = lines_of(run)
        for cell in (cell for line in lines for cell in line.get("cells", []) + line.get("ranking", [])):
            cell.update({"</script>" + attack: "</script>" + attack})
        lines.append({"iteration": 7, "cells": [{"cell": -1, "loss_generator": 1}, {"cell": 2**62, "loss_generator": 1},
                                                {"cell": 0, "loss_generator": 1e308}, {"cell": 1, "loss_generator": -1e308}]})
        write_lines(run, lines)
        (run / "cells/000002-0.png").write_text('"></script>' + attack)
        (run / f"cells/000004-0{attack}.png").write_text("")
        self.open(run, self.trained)
        self.assertEqual(self.choose(0, 7, "loss_generator")["values"][:3], ["1e+308", "-1e+308", "–"])
        self.assertEqual(self.choose(0, 2, "loss_generator")["epoch"], 2)
        self.assertEqual([h3.text for h3 in self.browser.find_elements(By.CSS_SELECTOR, ".dashboard h3")], [attack, "Cell 0", "grid", "Cell 0"])
        self.assertIsNone(self.browser.execute_script("return window.attacked"))

    def test_hostile_strings(self):
        # agon refuses a summary of an unknown kind, and shows a dashboard only if the algorithm keeps its name.
        run, failed = self.copy(NAME_ATTACK), self.copy("failed")
        poison(run, keep={"kind", "name"})
        poison(failed, keep={"kind"})
        (failed / "failure.txt").write_text(ATTACK)
        (run / f"samples/{NAME_ATTACK}.png").write_text(ATTACK)
        self.open(run)
        self.assert_harmless("head title", "h1", scripts=1)
        text = self.browser.find_element(By.TAG_NAME, "body").text
        for start in "Classes: ", *json.loads((self.trained / "summary.json").read_text())["traffic"]:
            self.assertIn(start + ATTACK, text)
        self.assert_shows(self.choose(4, 3, "loss_generator")["legends"]["loss_generator"], [recorded(run, "cells")[3][4]["loss_generator"]])
        self.assert_blocks_injection()
        self.assertEqual(self.read()["epochs"], 6)

        self.open(run, failed, self.trained)
        self.assert_harmless(".legend", "td", "th", "td code", "p.bad", "pre", "summary", "svg title", ".images", ".dashboard h3", scripts=1)

        agon("compare", run, failed, self.trained, "--out", self.page, "--force")
        self.browser.get(self.page.as_uri())
        self.assert_harmless("pre", "svg title")
        self.assert_blocks_injection()

    def test_hostile_classes_in_an_audit(self):
        data, rng = self.folder / ("data" + NAME_ATTACK), random.Random(1)
        for label in "ab":
            (data / (label + NAME_ATTACK)).mkdir(parents=True)
            for index in range(60):
                (data / (label + NAME_ATTACK) / f"{index}.pgm").write_bytes(b"P5 8 8 255\n" + rng.randbytes(64))
        agon("audit", data, "--data", data, "--threads", 1, "--steps", 10, "--out", self.page)
        self.browser.get(self.page.as_uri())
        self.assert_harmless("head title", "h1", "p", "td")
        self.assertTrue(self.browser.execute_script("return document.querySelector('.pairs img').naturalWidth"))
        self.assert_blocks_injection()

    def test_corrupt_run_folder(self):
        run = self.copy("corrupt")

        def assert_refused(message):
            result = subprocess.run([AGON, "report", run, "--out", self.page], capture_output=True, text=True, timeout=TIMEOUT)
            self.assertEqual(result.returncode, 3, result.stderr)
            self.assertIn(message, result.stderr)

        config = (run / "config.toml").read_text()
        (run / "config.toml").write_text(re.sub(r"(?m)^workers = 6", "workers = 0", config))
        assert_refused("expected world.workers from 1")
        (run / "config.toml").write_text(config)
        for cells, message in (("</script>", "expected a list"), ([{}], "expected objects with a cell"), ([{"cell": "0"}], "expected an integer"),
                               ([{"cell": 0, "loss_generator": "</script>"}], "cell 0: loss_generator is"),
                               ([{"cell": 0, "mixture_members": ["</script>"], "mixture_weights": [1]}], "mixture_members contains string"),
                               ([{"cell": 0, "mixture_members": [0], "mixture_weights": [[]]}], "mixture_weights contains array"),
                               ([{"cell": 0, "mixture_weights": [1]}], "expected 0 mixture_weights")):
            write_lines(run, [{"kind": "log", "iteration": 1, "cells": cells}])
            assert_refused(message)


if __name__ == "__main__":
    unittest.main()
