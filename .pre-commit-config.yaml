# These are the quick linters of `scripts/test check`. The tools come from the virtual environment.
repos:
  - repo: local
    hooks:
      - {id: ruff, name: ruff, entry: .venv/bin/ruff check, language: system, types: [python]}
      - {id: ruff-format, name: ruff format, entry: .venv/bin/ruff format --check, language: system, types: [python]}
      - {id: clang-format, name: clang-format, entry: .venv/bin/clang-format --dry-run --Werror, language: system, files: '^bpf/([^/]*/)?[^/]*\.[ch]$'}
      - {id: codespell, name: codespell, entry: .venv/bin/codespell, language: system, types: [text]}
      - {id: proto, name: generated code is fresh, entry: scripts/proto --check, language: system, pass_filenames: false, files: '^(proto|gale/rpc/v1)/'}
