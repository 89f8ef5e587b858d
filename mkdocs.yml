# Preview the manual with `pip install -e ".[docs]" && mkdocs serve`. Warnings fail the build, unless --quiet hides them.
site_name: fedsim
site_description: A reproducible federated learning simulator.
strict: true
use_directory_urls: false # pages can be opened from a folder, without a server
exclude_docs: |
  /*.py
  __pycache__/
  assets/katex/README.md
not_in_nav: /cards/reports/
hooks: [docs/mkdocs_hooks.py]
theme:
  name: material
  font: false # the site works offline
  features: [navigation.sections, navigation.top, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: indigo}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo}
plugins:
  - search
  - redirects:
      redirect_maps:
        explanation/findings.md: explanation/published-numbers.md
        how-to/custom-strategy.md: how-to/write-your-own-method.md
        reference/client-hooks.md: how-to/write-your-own-method.md
        reference/custom-models.md: how-to/custom-model.md
        reference/deadlines.md: how-to/client-sampling.md
        reference/flower-deployment.md: how-to/deploy-with-flower.md
        reference/gpu-nodes.md: how-to/gpus.md
        reference/hosts-and-traffic.md: how-to/performance.md
        reference/kernels.md: how-to/native-kernel.md
        reference/scenario-files.md: how-to/write-a-scenario.md
        reference/segmentation-masks.md: how-to/segmentation-and-survival.md
        reference/split-files.md: how-to/non-iid-data.md
        how-to/platforms.md: how-to/install.md
        reference/older-results.md: compatibility.md
        reference/releases.md: compatibility.md
        reference/metrics-service.md: how-to/lab-service.md
        reference/dashboard-charts.md: how-to/results.md
        reference/result-tables.md: how-to/tables-and-figures.md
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
  - Home: index.md
  - Start here:
      - quickstart.md
      - start/first-comparison.md
      - start/compare-strategies.md
      - start/plan-a-deployment.md
      - start/improve-a-flower-app.md
      - start/test-your-method.md
      - start/compare-from-python.md
  - concepts.md
  - limitations.md
  - compatibility.md
  - Installation:
      - how-to/install.md
      - Troubleshooting: how-to/troubleshooting.md
      - Migrate to fedsim: how-to/migrate.md
  - Scenarios:
      - how-to/write-a-scenario.md
      - Client sampling: how-to/client-sampling.md
      - Fleet logs: how-to/fleet-logs.md
      - Datasets and non-IID data: how-to/non-iid-data.md
  - Runs and studies:
      - Compare and tune: how-to/compare-and-tune.md
      - What absence costs: how-to/explain.md
      - how-to/checkpoint-and-resume.md
  - Results:
      - Files and the dashboard: how-to/results.md
      - Per-client evaluation: how-to/per-client-evaluation.md
      - how-to/predict.md
      - how-to/branch-a-run.md
      - Tables and figures for a paper: how-to/tables-and-figures.md
      - A service for a lab: how-to/lab-service.md
      - Experiment trackers: how-to/experiment-trackers.md
  - Methods:
      - Decentralized training: how-to/decentralized-training.md
      - Client selection: how-to/client-selection.md
      - Local training: how-to/local-training.md
      - Model averaging: how-to/average-model.md
      - how-to/asynchronous.md
      - Personalization: how-to/personalization.md
      - Fine-tuning with LoRA: how-to/fine-tuning.md
      - Compression: how-to/compression.md
      - how-to/differential-privacy.md
      - how-to/attacks.md
  - Kinds of data:
      - Your own data: how-to/your-own-data.md
      - Time series: how-to/time-series.md
      - Text: how-to/text.md
      - Large datasets: how-to/large-datasets.md
      - Segmentation and survival: how-to/segmentation-and-survival.md
  - Your own code:
      - how-to/custom-model.md
      - how-to/write-your-own-method.md
      - Plugins: how-to/plugins.md
      - Custom loss and metrics: how-to/custom-loss-and-metrics.md
      - Flower: how-to/flower.md
      - Deploy with Flower: how-to/deploy-with-flower.md
  - Speed:
      - how-to/performance.md
      - Clusters and containers: how-to/clusters.md
      - how-to/native-kernel.md
      - GPUs: how-to/gpus.md
  - Explanation:
      - explanation/choosing-a-strategy.md
      - explanation/published-numbers.md
      - explanation/rare-clients.md
      - Bias and variance: explanation/bias-and-variance.md
      - explanation/reproducibility.md
      - explanation/architecture.md
      - explanation/benchmarks.md
  - Reference:
      - Configuration:
          - Top-level keys: reference/configuration.md
          - reference/configuration/data.md
          - reference/configuration/model.md
          - reference/configuration/task.md
          - reference/configuration/client.md
          - reference/configuration/participation.md
          - reference/configuration/groups.md
          - reference/configuration/devices.md
          - reference/configuration/faults.md
          - reference/configuration/strategy.md
          - reference/configuration/uplink.md
          - reference/configuration/memory.md
          - reference/configuration/server.md
          - reference/configuration/personal.md
          - reference/configuration/privacy.md
          - reference/configuration/attack.md
          - reference/configuration/evaluate.md
          - reference/configuration/probe.md
          - reference/configuration/metrics.md
          - reference/configuration/checkpoint.md
          - reference/configuration/stop.md
          - reference/configuration/engine.md
          - reference/configuration/tune.md
          - reference/configuration/card.md
          - reference/configuration/figure.md
      - reference/algorithms.md
      - reference/participation.md
      - reference/metrics.md
      - reference/command-line.md
      - reference/python-api.md
      - reference/paper-reproductions.md
      - reference/limits.md
      - reference/needs.md
      - Exact rules:
          - Table formats: reference/table-formats.md
          - Traces: reference/traces.md
          - Gossip: reference/gossip.md
          - Privacy accounting: reference/privacy.md
          - Tuning: reference/tuning.md
          - Studies: reference/studies.md
          - Client hooks: reference/hooks.md
          - Branching: reference/branching.md
          - Files of a run: reference/run-folder.md
          - Marks on bias and variance: reference/marks.md
  - Reports:
      - The benchmark of rare clients: cards/benchmark.md
      - One run without tuning: cards/untuned.md
      - Published numbers: cards/published-numbers.md
      - Smaller experiments: cards/smaller-experiments.md
      - Claims per card: cards/claims.md
