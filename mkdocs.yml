# The manual as a static site. `make docs` builds it into build/manual.
site_name: Trimaran
site_description: Peer-to-peer file sharing and folder sync on a fault-tolerant, Raft-replicated tracker cluster.
site_dir: build/manual
strict: true
hooks: [docs/mkdocs_hooks.py]
exclude_docs: |
  *.py
  __pycache__/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# The manual loads nothing from other sites, and works without a web server.
theme:
  name: material
  font: false
  logo: peer/web/static/icon.svg # docs/mkdocs_hooks.py adds it to the site.
  favicon: peer/web/static/icon.svg
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
      toggle: {icon: material/weather-sunny, name: Switch to light mode}
extra_css: [assets/manual.css]
extra:
  polyfills: [assets/iframe-worker.js] # The offline plugin would otherwise load it from a CDN.

plugins:
  - search
  - offline
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: null # Docstrings are plain Markdown.
            extensions: [docs/field_tables.py]
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            separate_signature: true
            line_length: 80
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

markdown_extensions:
  - md_in_html
  - pymdownx.highlight
  - pymdownx.superfences # Allows code blocks in lists, if they are indented by four spaces.
  - toc:
      permalink: true

nav:
  - Home: index.md
  - User guide:
      - Get started:
          - Install: guides/install.md
          - Windows: guides/windows.md
          - Tutorial: tutorial.md
          - guides/upgrade.md
          - troubleshooting.md
      - Work with files:
          - guides/web-ui.md
          - guides/sync.md
          - guides/disk-space.md
          - guides/share.md
          - guides/versions.md
          - guides/replicas.md
          - guides/links.md
      - Manage your team:
          - guides/access.md
          - guides/network.md
          - SECURITY.md
  - Operations:
      - Run trackers:
          - guides/cluster.md
          - guides/containers.md
          - guides/monitoring.md
          - guides/backup.md
      - Ship models and builds:
          - guides/models.md
          - guides/fleets.md
          - guides/ci.md
  - Reference:
      - Command line:
          - reference/cli.md
          - reference/settings.md
          - reference/json.md
          - reference/exit-codes.md
      - Rules:
          - reference/sync.md
          - reference/ignore.md
          - reference/permissions.md
          - reference/network.md
          - reference/limits.md
          - reference/tracker-settings.md
      - Python:
          - reference/python.md
          - reference/python-api.md
          - reference/python-results.md
          - reference/fsspec.md
      - About:
          - glossary.md
          - benchmarks.md
          - CHANGELOG.md
  - Development:
      - Code and tests:
          - tour.md
          - ARCHITECTURE.md
          - CONTRIBUTING.md
          - chaos_tests/README.md
          - reference/kill-points.md
      - Design:
          - design/raft.md
          - design/access.md
          - design/laptops.md
          - design/sync.md
          - design/storage.md
          - design/daemon.md
      - Protocols:
          - reference/http.md
          - reference/problems.md
          - reference/peer-protocol.md
