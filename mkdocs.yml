# The documentation as a site: scripts/docs lays its pages out and builds it. Links, anchors and pages that the
# navigation forgets are errors.
site_name: gale
site_description: A layer-4 load balancer in the kernel whose load balancers agree through Raft
docs_dir: build/docs-pages
site_dir: build/site

theme:
  name: material
  font: false # the reader's own: nothing is loaded from elsewhere
  features: [navigation.top, navigation.footer, toc.follow, search.highlight, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey

use_directory_urls: false # pages open from a disk too; only the search wants a server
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
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # as GitHub makes anchors

validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn }

nav:
  - gale: README.md
  - Begin:
      - Getting started: docs/GETTING-STARTED.md
      - Migrating: docs/MIGRATING.md
      - Requirements and limits: docs/REQUIREMENTS.md
      - Installing: docs/INSTALLING.md
      - Configuration: docs/REFERENCE.md
      - Clients: docs/HIGH-AVAILABILITY.md
      - Failover: docs/FAILOVER.md
      - Nodes: docs/NODES.md
      - Network cards: docs/NETWORKS.md
      - WireGuard: docs/WIREGUARD.md
      - Kubernetes: docs/KUBERNETES.md
      - Sizing: docs/SIZING.md
      - Security: docs/SECURITY.md
  - Operate:
      - Concepts: docs/CONCEPTS.md
      - Operating: docs/OPERATING.md
      - Backup and recovery: docs/BACKUP.md
      - Upgrading: docs/UPGRADING.md
      - gale-ctl: docs/GALE-CTL.md
      - gRPC API: docs/API.md
      - The lab: docs/contributing/LAB.md
      - Monitoring: docs/MONITORING.md
  - When things go wrong:
      - By symptom: docs/TROUBLESHOOTING.md
      - Verdicts: docs/VERDICTS.md
  - How it works:
      - Architecture: docs/contributing/ARCHITECTURE.md
      - The packet path: bpf/README.md
      - Design decisions: docs/contributing/DESIGN.md
      - Glossary: docs/GLOSSARY.md
  - Measured:
      - Performance: docs/PERFORMANCE.md
      - Faults: bench/results/faults.md
  - Contribute:
      - Contributing: CONTRIBUTING.md
      - Security policy: SECURITY.md
      - Testing: docs/contributing/TESTING.md
      - Changelog: CHANGELOG.md
