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
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}

nav:
  - Home: index.md
  - Tutorial: tutorial.md
  - Gallery: gallery.md
  - How-to guides:
      - how-to/install.md
      - how-to/python.md
      - how-to/own-data.md
      - how-to/layouts.md
      - how-to/index-table.md
      - how-to/labels.md
      - how-to/arrays.md
      - how-to/masks.md
      - how-to/teacher.md
      - how-to/attributes.md
      - how-to/choose-algorithm.md
      - how-to/own-networks.md
      - how-to/own-layer.md
      - how-to/pretrained.md
      - how-to/fine-tune.md
      - how-to/evaluate.md
      - how-to/audit.md
      - how-to/sample.md
      - how-to/release.md
      - how-to/export.md
      - how-to/sweeps.md
      - how-to/multi-gpu.md
      - how-to/sites.md
      - how-to/federation.md
      - how-to/certificates.md
      - how-to/monitor.md
      - how-to/deploy.md
      - how-to/own-binary.md
      - how-to/stylegan2.md
      - how-to/microbenchmarks.md
  - Concepts:
      - concepts/architecture.md
      - concepts/autograd.md
      - concepts/algorithms.md
      - concepts/auto.md
      - concepts/r3gan.md
      - concepts/fault-tolerance.md
      - concepts/security.md
      - concepts/metrics.md
      - concepts/cost-model.md
      - concepts/cpu-backend.md
      - concepts/cuda-backend.md
  - Results:
      - results/index.md
      - results/datasets.md
      - results/papers.md
      - results/suite.md
      - results/ranking.md
      - results/benchmark.md
      - results/auto.md
      - results/r3gan.md
      - results/own-loops.md
      - results/stylegan2.md
      - results/kernels.md
      - results/downloads.md
      - results/budgets.md
      - results/comparison.md
      - results/md-gan.md
      - results/gossip.md
      - results/lipizzaner.md
      - results/ren.md
      - results/davoudi.md
  - Reference:
      - reference/commands.md
      - reference/python.md
      - reference/cpp.md
      - reference/keys.md
      - reference/layers.md
      - reference/presets.md
      - reference/data-formats.md
      - reference/image-formats.md
      - reference/run-folder.md
      - reference/audit-result.md
      - reference/audit-log.md
      - reference/protocol.md
      - reference/compatibility.md
  - Development:
      - developer/testing.md
      - developer/ci.md
      - changelog.md
      - advisories.md
