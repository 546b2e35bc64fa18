# `make site` builds the manual with these settings.
site_name: FlowFabric
site_description: Durable execution for Python
site_dir: build/site
use_directory_urls: false # so that the pages also open from disk

theme:
  name: material
  font: false # system fonts: the site loads nothing from other hosts
  features: [content.code.copy, navigation.footer, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

plugins:
  - search:
      separator: '[\s\-.,:=()\[\]"`/]+' # so that pause_lane finds ff.pause_lane(name)

hooks: [tools/site_hook.py]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# The hook adds the linked files from outside docs/ below repository/.
not_in_nav: /repository/

nav:
  - Getting started:
      - Overview: index.md
      - tutorial.md
      - repository/examples/README.md
      - coming-from.md
  - Writing handlers:
      - handlers.md
      - retries.md
      - following.md
      - dependencies.md
      - processes.md
      - testing.md
      - versions.md
  - Coordinating work:
      - branches.md
      - children.md
      - locks.md
      - codecs.md
      - recipes.md
      - flows.md
      - signals.md
      - approvals.md
      - schedules.md
  - Limits and cost:
      - limits.md
      - quotas.md
      - lanes.md
      - overrides.md
  - Integrations:
      - Frameworks: integrations.md
      - transactions.md
      - database-steps.md
      - declarations.md
      - server.md
      - other-languages.md
  - Operating:
      - stores.md
      - operations.md
      - page.md
      - inspecting.md
      - failures.md
      - deleting.md
      - troubleshooting.md
      - backup.md
      - security.md
      - repository/SECURITY.md
  - Reference:
      - reference/modules.md
      - reference/api.md
      - reference/low-level-api.md
      - reference/cli.md
      - reference/configuration.md
      - reference/errors.md
      - reference/routes.md
      - reference/metrics.md
      - reference/states.md
      - reference/operations.md
      - reference/contract-types.md
      - reference/contracts.md
      - reference/invariants.md
      - reference/benchmarks.md
      - repository/CHANGELOG.md
  - Contributing:
      - repository/CONTRIBUTING.md
      - contributing/internals.md
      - contributing/design.md
      - contributing/store-design.md
      - repository/RELEASING.md
