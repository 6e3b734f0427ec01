site_name: meshmoe
site_description: Distributed LLM inference on several machines, with no head node
docs_dir: docs
strict: true
theme:
  name: material
  font: false  # load nothing from other hosts
  features: [navigation.sections, navigation.top, toc.follow, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}
markdown_extensions:
  - admonition
  - tables
  - attr_list
  - toc: {permalink: true}
  - pymdownx.superfences
  - pymdownx.highlight
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options: {show_source: false, docstring_style: google, show_root_heading: true, members_order: source}
validation:
  links: {not_found: warn, anchors: warn, unrecognized_links: ignore}
nav:
  - Home: index.md
  - User's manual:
      - Installation: install.md
      - Quick start: quickstart.md
      - Daily life: daily-life.md
      - Configuration: configuration.md
      - Troubleshooting: troubleshooting.md
      - GPUs: gpus.md
      - What is tested: tested.md
      - Models: models.md
      - Predicting speed: planning.md
      - Loading and unloading models: loading.md
      - Switching the shared model: switching.md
      - Embeddings and reranking: embeddings.md
      - HTTP API: api.md
      - Clients and coding agents: programs.md
      - Web page: page.md
      - Attachments: attachments.md
      - Operations: operations.md
      - Monitoring: monitoring.md
      - Security: security.md
      - Comparison: comparison.md
  - Commands and settings: reference.md
  - For contributors:
      - Contributing: contributing.md
      - Adding a model family: adding-a-family.md
      - Python reference: python-reference.md
      - Concepts: concepts.md
      - Placement: placement.md
      - Groups: groups.md
      - KV cache: kv-cache.md
      - Protocol: protocol.md
      - Message index: messages.md
      - Decision records: decisions/README.md
      - Benchmarks: benchmarks.md
      - Profiles and topologies: topology.md
      - Other projects: other-projects.md
