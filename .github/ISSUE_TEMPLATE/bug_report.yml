name: Bug report
description: casty_trio does something wrong, or an error or a page has misled you.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Do not report a vulnerability here: `SECURITY.md` describes the private way. Remove secrets and passwords from what you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: If a guarantee was broken, name its number, such as S2.
    validations:
      required: true
  - type: textarea
    id: program
    attributes:
      label: A small program that shows it
      description: Include the settings that you have changed. For a simulation, give the seed.
      render: python
  - type: textarea
    id: log
    attributes:
      label: The traceback and the log
      description: In a cluster, add the warnings of all nodes from that time.
      render: text
  - type: input
    id: versions
    attributes:
      label: Versions
      description: The output of `casty-trio --version` and `python --version`, and your operating system.
    validations:
      required: true
  - type: dropdown
    id: event-loop
    attributes:
      label: Event loop
      multiple: true
      options: [Trio, asyncio, uvloop]
  - type: input
    id: setup
    attributes:
      label: Nodes and store
      placeholder: one process without a store; or three nodes with PostgreSQL 17
