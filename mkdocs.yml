# The pages as a site: pip install -e ".[docs]" && mkdocs serve. The gate builds it with warnings as errors.
site_name: fedsim
site_description: Federated learning in which clients come and go; reproducible bits, measured variance.
strict: true
use_directory_urls: false # pages can be opened from a folder, without a server
exclude_docs: |
  reference.py
  papers.py
  architecture.py
  api.py
  assets/katex/README.md
theme:
  name: material
  font: false # nothing is fetched from elsewhere
  features: [navigation.sections, navigation.top, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: indigo}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo}
markdown_extensions:
  - tables
  - admonition
  - pymdownx.arithmatex: {generic: true} # $...$ and $$...$$, as on GitHub; KaTeX is bundled
  - pymdownx.superfences:
      custom_fences:
        - name: math
          class: arithmatex
          format: !!python/object/apply:pymdownx.arithmatex.arithmatex_fenced_format {kwds: {mode: generic, tag: div}}
  - pymdownx.highlight
  - pymdownx.snippets: {base_path: [.], check_paths: true}
  - toc: {permalink: true}
extra_css: [assets/katex/katex.min.css, assets/site.css]
extra_javascript: [assets/katex/katex.min.js, assets/mathematics.js]
validation:
  links: {anchors: warn, absolute_links: warn, unrecognized_links: warn}
  nav: {omitted_files: warn}
nav:
  - index.md
  - Use:
      - quickstart.md
      - how-to/migrate.md
      - explanation/choosing-a-strategy.md
      - how-to/compare-and-tune.md
      - how-to/results.md
      - gallery.md
      - reference/metrics.md
      - how-to/troubleshooting.md
  - The scenario file:
      - reference/configuration.md
      - reference/configuration/data.md
      - reference/configuration/model.md
      - reference/configuration/client.md
      - reference/configuration/participation.md
      - reference/configuration/strategy.md
      - reference/configuration/evaluate.md
      - reference/configuration/engine.md
      - reference/configuration/metrics.md
      - reference/configuration/checkpoint.md
      - reference/configuration/stop.md
      - reference/configuration/probe.md
      - reference/configuration/devices.md
      - reference/configuration/faults.md
      - reference/configuration/task.md
      - reference/configuration/uplink.md
      - reference/configuration/memory.md
      - reference/configuration/card.md
      - reference/configuration/figure.md
  - Methods:
      - explanation/rules.md
      - reference/algorithms.md
      - explanation/client-drift.md
      - reference/participation.md
      - how-to/local-training.md
      - how-to/compression.md
      - how-to/differential-privacy.md
      - explanation/bias-and-variance.md
      - how-to/decentralized-training.md
      - reference/paper-reproductions.md
      - explanation/methods/clustered.md
      - explanation/methods/ef21.md
      - explanation/methods/one-byte.md
      - explanation/methods/fedhyper.md
      - explanation/methods/fedins.md
      - explanation/methods/fisher.md
      - explanation/methods/walk.md
  - Scale:
      - how-to/gpus.md
      - how-to/clusters.md
      - explanation/communication-cost.md
      - explanation/benchmarks.md
  - Bring your own:
      - how-to/plugins.md
      - how-to/your-own-data.md
      - how-to/non-iid-data.md
      - how-to/custom-model.md
      - how-to/custom-loss-and-metrics.md
      - how-to/custom-training.md
      - how-to/per-client-evaluation.md
      - how-to/custom-strategy.md
      - how-to/flower.md
  - Trust and look up:
      - reference/python-api.md
      - explanation/reproducibility.md
      - how-to/test-plugins.md
      - explanation/architecture.md
