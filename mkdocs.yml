site_name: casty_trio
site_description: An actor framework for Python on Trio, with supervision, clustering and sharding
strict: true

nav:
  - Overview: index.md
  - Use:
      - Tutorial: tutorial.md
      - Entities: entities.md
      - Workflows: workflows.md
      - Cluster sharding: sharding.md
      - Durable state: persistence.md
      - Shared data: data.md
      - Trio and asyncio: asyncio.md
      - Guides: guides.md
      - Testing: testing.md
  - Operate:
      - Operations: operations.md
      - Monitoring: monitoring.md
      - Security: security.md
      - Platforms: platforms.md
      - Performance: reference/performance.md
      - Reliability: reference/reliability.md
  - Reference:
      - API reference: reference/api.md
      - Semantics: reference/semantics.md
      - Changelog: reference/changelog.md
  - Develop:
      - Design: develop/design.md
      - Wire protocol: develop/wire.md
      - Contributing: develop/contributing.md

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
