# scripts/docs uses this file to build the manual as a web site. A broken link or anchor fails the build, and so does a
# page that is missing from the navigation.
site_name: gale
site_description: A layer-4 load balancer in the kernel whose load balancers agree through Raft
docs_dir: build/docs-pages
site_dir: build/site

theme:
  name: material
  font: false # Use the reader's fonts, so that nothing is loaded from other sites.
  features: [navigation.top, navigation.footer, toc.follow, search.highlight, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey

use_directory_urls: false # Pages then open from disk. Only the search needs a server.
extra_css: [docs/site.css]
plugins: [search]

markdown_extensions:
  - pymdownx.superfences
  - pymdownx.highlight:
      guess_lang: false
  - tables
  - sane_lists
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # the same anchors as on GitHub

validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn }

nav:
  - gale: README.md
  - Start:
      - Getting started: docs/GETTING-STARTED.md
      - A pair: docs/PAIR.md
      - Installing: docs/INSTALLING.md
      - Concepts: docs/CONCEPTS.md
      - Migrating: docs/MIGRATING.md
  - Set up:
      - Services: docs/SERVICES.md
      - Health checks: docs/HEALTH-CHECKS.md
      - Connection limits: docs/LIMITS.md
      - High availability: docs/HIGH-AVAILABILITY.md
      - BGP: docs/BGP.md
      - Clusters: docs/CLUSTERS.md
      - The agent and direct server return: docs/NODES.md
      - Networks: docs/NETWORKS.md
      - Containers and guests: docs/CONTAINERS.md
      - Security: docs/SECURITY.md
      - Kubernetes Services: docs/KUBERNETES.md
      - Kubernetes API servers: docs/KUBERNETES-API-SERVER.md
  - Run:
      - Operating: docs/OPERATING.md
      - Monitoring: docs/MONITORING.md
      - Upgrading: docs/UPGRADING.md
      - Troubleshooting: docs/TROUBLESHOOTING.md
      - Recovery: docs/RECOVERY.md
  - Reference:
      - Overview: docs/reference/README.md
      - Configuration keys: docs/reference/keys.md
      - Commands: docs/reference/commands.md
      - Problems: docs/reference/problems.md
      - Verdicts: docs/reference/verdicts.md
      - Events: docs/reference/events.md
      - Metrics: docs/reference/metrics.md
      - Alerts: docs/reference/alerts.md
      - Files: docs/reference/files.md
      - Limits: docs/reference/limits.md
      - What is tested: docs/reference/tested.md
      - Glossary: docs/reference/glossary.md
      - gRPC API: docs/reference/api.md
  - Look up:
      - Performance and sizing: docs/PERFORMANCE.md
      - Changelog: CHANGELOG.md
      - Security policy: SECURITY.md
  - Contribute:
      - Contributing: CONTRIBUTING.md
      - Architecture: docs/contributing/ARCHITECTURE.md
      - Design decisions: docs/contributing/DESIGN.md
      - The packet path: bpf/README.md
      - Testing: docs/contributing/TESTING.md
      - The lab: docs/contributing/LAB.md
      - Benchmark results: bench/results/README.md
      - Fault tests: bench/results/faults.md
