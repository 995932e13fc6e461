# The manual as a static site. `make docs` builds it into build/manual.
site_name: Trimaran
site_description: Peer-to-peer group file sharing on a fault-tolerant, Raft-replicated tracker cluster.
site_dir: build/manual
strict: true
hooks: [docs/mkdocs_hooks.py]
exclude_docs: |
  *.py
  __pycache__/
# decisions/README.md lists the records.
not_in_nav: decisions/*

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: readthedocs
  highlightjs: false # It would be loaded from another site.
extra_css: [manual.css]

markdown_extensions:
  - pymdownx.superfences # Allows code blocks in lists, if they are indented by four spaces.
  - pymdownx.highlight:
      use_pygments: false
  - toc:
      permalink: "#"

nav:
  - Overview: index.md
  - Install: guides/install.md
  - Tutorial: tutorial.md
  - troubleshooting.md
  - Work with files:
      - guides/share.md
      - guides/sync.md
      - guides/replicas.md
      - guides/pipes.md
      - guides/links.md
      - guides/web-ui.md
  - Manage access:
      - guides/members.md
      - guides/devices.md
      - guides/nat.md
      - guides/leave.md
  - Deploy and operate:
      - guides/fleets.md
      - guides/ci.md
      - guides/cluster.md
      - guides/monitoring.md
      - guides/backup.md
      - guides/certificates.md
  - Concepts:
      - concepts/peers.md
      - concepts/trackers.md
      - concepts/permissions.md
      - concepts/raft.md
      - SECURITY.md
  - Reference:
      - reference/cli.md
      - reference/settings.md
      - reference/json.md
      - reference/sync.md
      - reference/ignore.md
      - reference/exit-codes.md
      - reference/python.md
      - reference/fsspec.md
      - reference/tracker-settings.md
      - reference/http.md
      - reference/problems.md
      - reference/limits.md
      - reference/kill-points.md
      - reference/peer-protocol.md
      - benchmarks.md
      - glossary.md
  - Development:
      - ARCHITECTURE.md
      - decisions/README.md
      - CONTRIBUTING.md
      - chaos_tests/README.md
      - CHANGELOG.md
