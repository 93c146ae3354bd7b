# `pre-commit install` runs these checks before each commit. nox runs the tools, so they have the same versions as in CI.
repos:
  - repo: local
    hooks:
      - id: conflict-markers
        name: no markers of a merge conflict
        language: pygrep
        entry: "^(<{7}|>{7}) "
        types: [text]
      - id: lint
        name: style, format, imports and spelling
        language: python
        additional_dependencies: [nox, uv]
        entry: nox -s lint -- --fix
        pass_filenames: false
