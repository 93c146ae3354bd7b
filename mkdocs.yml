site_name: casty_trio
site_description: An actor framework for Python on Trio, with supervision, clustering and sharding
strict: true

nav:
  - Overview: index.md
  - Tutorial: tutorial.md
  - How-to:
      - Entities:
          - Write an entity: how-to/write-an-entity.md
          - Call exactly once: how-to/call-entities.md
          - Do something later: how-to/set-timers.md
          - Keep a history: how-to/keep-a-history.md
          - Find entities: how-to/find-entities.md
          - Use a web server: how-to/web-server.md
      - Workflows:
          - Write a workflow: how-to/write-a-workflow.md
          - Wait for time and people: how-to/wait-in-a-workflow.md
          - Run tasks and children: how-to/tasks-in-a-workflow.md
          - Cancel and compensate: how-to/cancel-a-workflow.md
          - Change and repair: how-to/change-a-workflow.md
      - Background jobs:
          - Run background jobs: how-to/run-background-jobs.md
          - Run on a schedule: how-to/run-on-a-schedule.md
          - Start work from your transaction: how-to/start-from-a-transaction.md
          - Use Django: how-to/use-django.md
          - Run agents: how-to/run-agents.md
          - Use other agent libraries: how-to/other-agent-libraries.md
      - Actors:
          - Write a behaviour: how-to/write-a-behaviour.md
          - Ask an actor: how-to/ask-an-actor.md
          - Wait without blocking: how-to/keep-an-actor-responsive.md
          - Supervise actors: how-to/supervise-actors.md
          - Hold a resource: how-to/hold-resources.md
          - Slow down a producer: how-to/apply-back-pressure.md
          - See what actors do: how-to/observe-actors.md
          - Work with threads: how-to/use-threads.md
          - Run on asyncio: how-to/asyncio.md
      - Durable behaviours:
          - Write a durable behaviour: how-to/write-a-durable-behaviour.md
          - Event sourcing: how-to/event-sourcing.md
      - Clusters:
          - Form a cluster: how-to/run-a-cluster.md
          - Shard a behaviour: how-to/shard-behaviours.md
          - Passivate, remember, run daemons: how-to/passivate-entities.md
          - Run a singleton: how-to/run-a-singleton.md
          - Reach actors on other nodes: how-to/reach-other-nodes.md
          - Publish and subscribe: how-to/publish-and-subscribe.md
          - Share data: how-to/share-data.md
          - Fence your own database: how-to/fence-your-database.md
      - Clients and messages:
          - Connect a client: how-to/connect-a-client.md
          - Synchronous code and notebooks: how-to/call-from-sync-code.md
          - Define messages: how-to/define-messages.md
      - Testing:
          - Test entities: how-to/test-entities.md
          - Test workflows: how-to/test-workflows.md
          - Test actors: how-to/test-actors.md
          - Simulate a cluster: how-to/simulate-a-cluster.md
          - Test under faults: how-to/test-under-faults.md
      - Stores:
          - Choose a store: how-to/choose-a-store.md
          - Change stored classes: how-to/change-stored-classes.md
          - Build a read model: how-to/build-a-read-model.md
          - Look into a store: how-to/inspect-a-store.md
          - Back up and move: how-to/copy-a-store.md
          - Delete data: how-to/delete-data.md
      - Operations:
          - Deploy a cluster: how-to/deploy.md
          - Run on Kubernetes: how-to/kubernetes.md
          - Run without a store: how-to/run-without-a-store.md
          - Run on AWS or Azure: how-to/clouds.md
          - Secure a cluster: how-to/secure-a-cluster.md
          - Roll out a new version: how-to/roll-out.md
          - Shut down gracefully: how-to/shut-down.md
          - Monitor a cluster: how-to/monitor.md
          - Look inside a cluster: how-to/dashboard.md
          - Trace a request: how-to/trace.md
          - Find out what is wrong: how-to/troubleshoot.md
  - Explanation:
      - "Which tool for which job?": explanation/choosing.md
      - Actors: explanation/actors.md
      - Durability: explanation/durability.md
      - Workflows: explanation/workflows.md
      - Clusters: explanation/cluster.md
      - Sharding: explanation/sharding.md
      - Scale: explanation/scale.md
      - The security model: explanation/security.md
      - The simulator: explanation/simulation.md
  - Reference:
      - Glossary: reference/glossary.md
      - API: reference/api.md
      - Guarantees: reference/semantics.md
      - Errors: reference/errors.md
      - Programming:
          - Entities: reference/entities.md
          - Workflows: reference/workflows.md
          - "Actors: special cases": reference/actors.md
          - Durable behaviours: reference/durable-behaviours.md
          - Sharding and singletons: reference/sharding.md
          - Remote refs, topics and clients: reference/messaging.md
          - Shared data: reference/shared-data.md
          - Message types: reference/message-types.md
          - Stored classes: reference/stored-classes.md
          - Compatible changes: reference/compatible-changes.md
          - Testing: reference/testing.md
          - Coming from Celery: reference/coming-from-celery.md
          - Coming from casty or Akka: reference/coming-from.md
      - Operations:
          - Settings: reference/settings.md
          - Command line: reference/command-line.md
          - Stores: reference/stores.md
          - Discoveries and leases: reference/discovery.md
          - Access, limits and refusals: reference/access.md
          - Metrics and spans: reference/metrics.md
          - Log messages: reference/log-messages.md
      - The project:
          - Performance: reference/performance.md
          - Reliability: reference/reliability.md
          - Stability: reference/stability.md
          - Changelog: reference/changelog.md
  - Develop:
      - Contributing: develop/contributing.md
      - Design: develop/design.md
      - Wire protocol: develop/wire.md

validation: # a link that leads nowhere fails the build
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # pages load nothing from elsewhere
  logo: pictures/logo.svg
  favicon: pictures/logo.svg
  features:
    - content.code.copy
    - content.tabs.link # a choice such as "asyncio" holds for all pages
    - navigation.footer
    - navigation.tabs
    - navigation.tabs.sticky
    - navigation.top
    - search.highlight
    - search.suggest
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      accent: indigo
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      accent: indigo
      toggle: { icon: material/weather-sunny, name: Light }

extra_css: [extra.css]

markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - pymdownx.details
  - pymdownx.highlight
  - pymdownx.snippets: { base_path: [.], check_paths: true }
  - pymdownx.superfences
  - pymdownx.tabbed: { alternate_style: true }
  - tables
  - toc: { permalink: true }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            extensions: [griffe_public_redundant_aliases] # a face re-exports "X as X"
            docstring_style: google
            docstring_options: { warn_missing_types: false } # the keywords of a class have no signature
            docstring_section_style: list
            filters: public
            heading_level: 2
            inherited_members: false
            members_order: alphabetical
            merge_init_into_class: true
            overloads_only: true
            separate_signature: true
            show_bases: false
            show_root_heading: false
            show_root_toc_entry: false
            line_length: 100
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
