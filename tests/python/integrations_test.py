#!/usr/bin/env python3
"""Tests the Python package with other libraries, and runs its documentation. Skips what is not installed."""
import importlib.util
import os
import pathlib
import re
import subprocess
import sys
import unittest

import numpy as np

import agon
from api_test import IMAGES, LABELS, LIMIT, Case, make_data, train, weights

ROOT = pathlib.Path(__file__).resolve().parents[2]
os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_OFFLINE="1", MLFLOW_DISABLE_TELEMETRY="true")

# Cuts the training, scoring and auditing in the documentation short.
SHORTEN = """
import agon, functools
def short_train(*data, train=agon.train, minutes=None, tflop=None, **settings):
    return train(*data, **{**settings, "iterations": 4, "evaluate_every": 2, "log_every": 2, "extractor": "random", "samples": 50})
agon.train = short_train
agon.Generator.evaluate = functools.partialmethod(agon.Generator.evaluate, extractor="random")
agon.Generator.project = functools.partialmethod(agon.Generator.project, steps=5)
agon.Generator.audit = functools.partialmethod(agon.Generator.audit, steps=10, samples=100, max_workers=0)
"""


def needs(*modules):
    return unittest.skipUnless(all(map(importlib.util.find_spec, modules)), f"needs {', '.join(modules)}")


class Datasets(Case):
    @needs("torch")
    def test_pytorch(self):
        import torch
        images, labels = torch.tensor(IMAGES), torch.tensor(LABELS)
        dataset = torch.utils.data.TensorDataset(images, labels)
        expected = weights(IMAGES, LABELS)
        self.assertEqual(weights(images.contiguous(memory_format=torch.channels_last), labels), expected)
        self.assertEqual(weights(dataset), expected)
        self.assertEqual(weights([dataset, dataset]), weights([(IMAGES, LABELS)] * 2))
        self.assertEqual(weights(images.bfloat16().requires_grad_(), labels), weights(IMAGES.astype(np.float32), LABELS))
        with self.assertRaisesRegex(agon.UsageError, "DataLoader"):
            train(torch.utils.data.DataLoader(dataset))

    @needs("datasets", "PIL")
    def test_hugging_face_and_parquet(self):
        import datasets
        import PIL.Image
        pixels = IMAGES.transpose(0, 2, 3, 1).copy()
        images = [PIL.Image.fromarray(image) for image in pixels]
        images[0], images[1] = images[0].convert("L"), images[1].convert("P")
        pixels[:2] = [np.asarray(image.convert("RGB")) for image in images[:2]]
        features = datasets.Features({"photo": datasets.Image(), "animal": datasets.ClassLabel(names=["dog", "cat", "ant"]),
                                      "size": datasets.Value("int64")})
        datasets.Dataset.from_dict({"photo": images, "animal": LABELS, "size": LABELS // 2}, features).to_parquet("data.parquet")
        dataset = datasets.Dataset.from_parquet("data.parquet", cache_dir="cache")
        run = train(dataset)
        self.assertEqual((run.class_names, run.summary["weights_hash"]), (["dog", "cat", "ant"], weights(pixels, LABELS)))
        self.assertEqual(weights(dataset.to_iterable_dataset(), labels="size"), weights(pixels, LABELS // 2))
        self.assertEqual(weights(datasets.DatasetDict(train=dataset, test=dataset), labels="none"), weights(pixels, eval_data=pixels))
        with self.assertRaisesRegex(agon.DataError, "one column of labels"):
            train(dataset, labels="color")


class Models(Case):
    @needs("PIL", "huggingface_hub")
    def test_pil_images_and_model_cards(self):
        import huggingface_hub
        for images, mode in ((IMAGES, "RGB"), (IMAGES[:, :1], "L"), (IMAGES / 255, "RGB")):
            run = train(images, LABELS)
            first = run.sample(2, output_type="pil", seed=1)[0][0]
            self.assertEqual((first.mode, first.size), (mode, (8, 8)))
        run = train(IMAGES, LABELS)
        first = run.sample(1, output_type="pil", seed=1)[0][0]
        np.testing.assert_array_equal(first, run.sample(1, seed=1)[0][0].transpose(1, 2, 0))
        self.assertGreater(run.project([first], steps=100).psnr[0], 30)
        train(IMAGES).save_pretrained("model", description="Noise.")
        card = huggingface_hub.ModelCard.load("model/README.md")
        self.assertEqual((card.data.library_name, card.data.pipeline_tag), ("agon", "unconditional-image-generation"))


class Documentation(Case):
    @needs("torch", "tensorboard", "mlflow", "optuna")
    def test_how_to(self):
        from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
        os.environ["MLFLOW_TRACKING_URI"] = "sqlite:///" + os.path.abspath("mlflow.db")
        noise, labels = make_data(600)
        scope = dict(images=noise[..., :2, :2].repeat(4, 2).repeat(4, 3), labels=labels)  # pure noise gets no scores
        for owner, name in ((agon, "train"), (agon.Generator, "evaluate"), (agon.Generator, "project"), (agon.Generator, "audit")):
            self.addCleanup(setattr, owner, name, getattr(owner, name))
        exec(SHORTEN, scope)
        for not_run, block in re.findall(r"(?ms)^(<!-- not run[^\n]*\n)?```python\n(.*?)^```", (ROOT / "docs/how-to/python.md").read_text()):
            if not not_run:
                exec(block, scope)

        def curve(number, name):
            return [(m["iteration"], np.float32(m[name])) for m in agon.load(f"runs/run-{number}").metrics if name in m]

        self.assertEqual(*(agon.load(f"runs/run-{number}").summary["weights_hash"] for number in (2, 3)))
        mlflow = scope["mlflow"]
        for name in ("loss_generator", "fd"):
            self.assertEqual([(e.step, e.value) for e in EventAccumulator("logs").Reload().Scalars(name)], curve(4, name))
            history = mlflow.MlflowClient().get_metric_history(mlflow.last_active_run().info.run_id, name)
            self.assertEqual(sorted((m.step, np.float32(m.value)) for m in history), curve(5, name))
        self.assertEqual([(step, np.float32(fd)) for step, fd in scope["study"].trials[0].intermediate_values.items()], curve(6, "fd"))

        optuna = scope["optuna"]
        study = optuna.create_study(pruner=optuna.pruners.ThresholdPruner(upper=-1.0))
        study.optimize(scope["objective"], n_trials=1)
        last = agon.load(f"runs/run-{len(list(pathlib.Path('runs').glob('run-*')))}")
        self.assertEqual((study.trials[0].state.name, last.summary["iterations"]), ("PRUNED", 2))

    @needs("nbclient", "ipykernel", "matplotlib")
    def test_tutorial_notebook(self):
        import jupyter_client
        import nbclient
        import nbformat
        notebook = nbformat.read(ROOT / "docs/python.ipynb", 4)
        notebook.cells.insert(0, nbformat.v4.new_code_cell(SHORTEN))
        del notebook.cells[0]["id"]
        kernel = jupyter_client.AsyncKernelManager(kernel_name="python3", transport="ipc", ip=os.path.abspath("kernel"))
        kernel.kernel_spec.argv[0] = sys.executable
        nbclient.NotebookClient(notebook, kernel, timeout=LIMIT, startup_timeout=LIMIT, iopub_timeout=LIMIT).execute(cleanup_kc=True)
        outputs = next(cell.outputs for cell in notebook.cells if "= agon.train(" in cell.source)
        self.assertRegex("".join(output.get("text", "") for output in outputs), "\r━+  4/4")
        self.assertIn("data:image/png", outputs[-1].data["text/html"])

    def test_the_reference_is_current(self):
        subprocess.run([sys.executable, ROOT / "tools/dev/python-reference", "--check"], check=True, timeout=LIMIT)

    @needs("mypy")
    def test_type_annotations(self):
        subprocess.run([sys.executable, "-m", "mypy", "--follow-imports=skip", "--ignore-missing-imports", ROOT / "tools/python/agon"],
                       check=True, timeout=LIMIT)


if __name__ == "__main__":
    unittest.main()
