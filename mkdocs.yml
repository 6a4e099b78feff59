site_name: agon
site_description: Distributed GAN training in C++ and CUDA
site_dir: build/site
use_directory_urls: false
hooks: [tools/dev/lib/cpp_reference.py]

theme:
  name: material
  font: false
  features: [navigation.sections]

markdown_extensions:
  - admonition
  - md_in_html
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences

nav:
  - Get started:
      - Home: index.md
      - how-to/install.md
      - tutorial.md
      - gallery.md
      - glossary.md
  - Training binaries:
      - how-to/own-binary.md
      - how-to/own-algorithm.md
      - how-to/own-layer.md
  - Microbenchmarks:
      - how-to/microbenchmarks.md
  - Datasets:
      - how-to/layouts.md
      - how-to/own-data.md
      - how-to/masks.md
      - how-to/arrays.md
      - how-to/attributes.md
  - Training:
      - how-to/own-networks.md
      - how-to/fine-tune.md
      - how-to/teacher.md
      - how-to/sweeps.md
      - how-to/python.md
      - how-to/multi-gpu.md
      - how-to/sites.md
      - how-to/deploy.md
  - Using a generator:
      - how-to/sample.md
      - how-to/audit.md
      - how-to/export.md
  - Concepts:
      - concepts/algorithms.md
      - concepts/auto.md
      - concepts/security.md
      - concepts/architecture.md
      - concepts/cuda-backend.md
  - Results:
      - results/index.md
      - results/papers.md
      - results/ranking.md
      - results/suite.md
      - results/labels.md
      - results/speed.md
      - results/gpu.md
      - results/downloads.md
      - results/datasets.md
  - Reference:
      - reference/commands.md
      - reference/keys.md
      - reference/layers.md
      - reference/presets.md
      - reference/cpp.md
      - reference/autograd.md
      - reference/python.md
      - reference/algorithms.md
      - reference/auto.md
      - reference/r3gan.md
      - reference/pretrained.md
      - reference/metrics.md
      - reference/cost-model.md
      - reference/fault-tolerance.md
      - reference/data-formats.md
      - reference/image-formats.md
      - reference/limits.md
      - reference/run-folder.md
      - reference/audit-result.md
      - reference/audit-log.md
      - reference/protocol.md
      - reference/compatibility.md
  - Development:
      - developer/testing.md
      - developer/ci.md
      - changelog.md
