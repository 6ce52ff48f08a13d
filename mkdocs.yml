# The documentation site. `make docs` builds it into site/; `mkdocs serve` shows it while you edit.
site_name: KeelFS
site_description: A POSIX file system for clusters, with replicated metadata and data in object storage
strict: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # no requests to a font server
  logo: images/logo.svg  # a link to the dashboard's
  favicon: images/logo.svg
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - search.highlight
  palette:
    - media: "(prefers-color-scheme)"  # or the scheme of the first visit would stay for ever
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

extra_css:
  - site.css

hooks:
  - tests/kit/examples/mkdocs_hook.py

plugins:
  - search

# The pages must read the same on a code host, so these follow GitHub's dialect.
markdown_extensions:
  - md_in_html
  - mdx_breakless_lists
  - mdx_truly_sane_lists
  - pymdownx.highlight
  - pymdownx.superfences:
      relaxed_headers: true  # "```python run" marks the programs that the tests execute
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

# Their index pages link to these.
not_in_nav: |
  /internals/decisions/0*.md
  /operations/runbook/*.md

nav:
  - Home:
      - Overview: index.md
      - faq.md
      - benchmarks.md
      - scale.md
      - roadmap.md
  - Guides:
      - First steps:
          - guides/install.md
          - guides/three-nodes.md
          - guides/acls.md
          - guides/quotas.md
          - guides/two-sites.md
      - Deployment:
          - guides/clouds.md
          - guides/share-a-directory.md
          - guides/mount-at-boot.md
          - guides/add-users.md
          - guides/ansible.md
          - guides/learners.md
          - guides/kubernetes.md
          - guides/kubernetes-two-sites.md
      - Slurm:
          - guides/slurm.md
          - guides/for-users.md
      - Access:
          - guides/give-access.md
          - guides/encrypt-a-volume.md
      - Space:
          - guides/junctions.md
          - guides/usage.md
          - guides/policies.md
      - Machine learning:
          - guides/train-a-model.md
          - guides/snapshots.md
          - guides/load-models.md
      - Without a mount:
          - guides/python.md
          - guides/fsspec.md
          - guides/gateway.md
          - guides/grpc.md
      - Moving data:
          - guides/import-and-export.md
          - guides/large-jobs.md
          - guides/from-juicefs.md
  - Concepts:
      - Consistency:
          - concepts/guarantees.md
          - concepts/leases.md
          - concepts/takeover.md
          - concepts/clocks.md
      - Data:
          - concepts/quotas.md
          - concepts/junctions.md
          - concepts/trash.md
          - concepts/policies.md
          - concepts/storage-classes.md
          - concepts/protection.md
          - concepts/snapshots.md
          - concepts/clones.md
          - concepts/mirrors.md
      - Security:
          - concepts/grants.md
          - concepts/encryption.md
      - Speed:
          - concepts/data-path.md
          - concepts/disk-cache.md
          - concepts/cache-groups.md
          - concepts/passthrough.md
      - Platforms:
          - concepts/kubernetes.md
          - concepts/sidecars.md
  - Operations:
      - Run:
          - operations/production.md
          - operations/clusters.md
          - operations/change-the-addresses.md
          - operations/groups.md
          - operations/sizing.md
          - operations/move-a-volume.md
          - operations/change-the-store.md
          - operations/long-work.md
          - operations/upgrade.md
          - operations/security.md
          - operations/replace-the-ca.md
          - operations/kubernetes-for-administrators.md
      - Watch:
          - operations/monitor.md
          - operations/dashboard.md
          - operations/find-what-is-slow.md
      - Recover:
          - operations/troubleshooting.md
          - operations/runbook/README.md
          - operations/recover.md
          - operations/lost-majority.md
          - operations/promote-a-mirror.md
          - operations/dumps.md
          - operations/fsck.md
  - Reference:
      - reference/commands.md
      - reference/filesystem.md
      - reference/copies.md
      - reference/limits.md
      - reference/python.md
      - reference/fsspec.md
      - reference/kubernetes.md
      - reference/kubernetes-install.md
      - reference/slurm.md
      - reference/stores.md
      - reference/import-and-export.md
      - reference/training.md
      - reference/usage.md
      - reference/gateway.md
      - reference/changelog.md
      - reference/json.md
      - reference/trash.md
      - reference/fsck.md
      - reference/nodes.md
      - reference/messages.md
      - reference/credentials.md
      - reference/health.md
      - reference/metrics.md
      - reference/compatibility.md
      - reference/package.md
      - reference/glossary.md
  - Internals:
      - Design:
          - ARCHITECTURE.md
          - internals/one-create.md
          - internals/raft.md
          - internals/takeover.md
          - internals/snapshots.md
          - internals/proxies.md
          - internals/user-commands.md
          - internals/backups.md
          - internals/moves.md
          - internals/groups.md
          - internals/invariants.md
          - internals/decisions/README.md
      - Formats:
          - internals/client-protocol.md
          - internals/peer-protocol.md
          - internals/cache-group-protocol.md
          - internals/keyspace.md
          - internals/last-use.md
          - internals/wal.md
          - internals/state-images.md
          - internals/objects.md
          - internals/dump-format.md
      - Tests:
          - internals/testing.md
          - internals/jepsen.md
          - internals/measurements.md
