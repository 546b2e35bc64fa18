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
      - essentials.md
      - tutorial.md
      - how-it-works.md
      - contract.md
      - coming-from.md
      - systems.md
  - Writing handlers:
      - handlers.md
      - steps.md
      - values.md
      - codecs.md
      - retries.md
      - rollback.md
      - following.md
      - dependencies.md
      - processes.md
      - testing.md
      - versions.md
      - long-runs.md
  - Coordinating work:
      - branches.md
      - children.md
      - flows.md
      - locks.md
      - signals.md
      - approvals.md
      - schedules.md
      - recipes.md
  - Limits and cost:
      - limits.md
      - quotas.md
      - lanes.md
      - tenants.md
      - overrides.md
  - Integrations:
      - django.md
      - fastapi.md
      - flask.md
      - celery.md
      - model-sdks.md
      - pydantic-ai.md
      - conversations.md
      - agent-frameworks.md
      - mcp.md
      - transactions.md
      - database-steps.md
      - declarations.md
      - server.md
      - other-languages.md
  - Operating:
      - stores.md
      - deployment.md
      - kubernetes.md
      - monitoring.md
      - page.md
      - inspecting.md
      - failures.md
      - deleting.md
      - retention.md
      - debugging.md
      - troubleshooting.md
      - backup.md
      - security.md
      - upgrading.md
      - older-stores.md
      - compatibility.md
      - repository/SECURITY.md
  - Examples:
      - repository/examples/README.md
      - repository/examples/celery_shop/README.md
      - repository/examples/django_shop/README.md
      - repository/examples/chat/README.md
      - repository/examples/large_files/README.md
      - repository/examples/deployment/README.md
  - Reference:
      - reference/modules.md
      - reference/api.md
      - reference/low-level-api.md
      - reference/cli.md
      - reference/configuration.md
      - reference/errors.md
      - reference/warnings.md
      - reference/routes.md
      - reference/metrics.md
      - reference/states.md
      - reference/operations.md
      - reference/contract-types.md
      - reference/contracts.md
      - reference/benchmarks.md
      - repository/CHANGELOG.md
  - Contributing:
      - repository/CONTRIBUTING.md
      - contributing/internals.md
      - contributing/checklists.md
      - repository/tests/README.md
      - contributing/manual.md
      - contributing/measuring.md
      - Design notes:
          - Overview: contributing/design.md
          - contributing/design/core.md
          - contributing/design/task.md
          - contributing/design/engine.md
          - contributing/design/worker.md
          - contributing/design/client.md
          - contributing/design/integrations.md
          - contributing/design/server.md
          - contributing/store-design.md
      - contributing/invariants.md
      - repository/RELEASING.md
