"""Programs for maintainers, each with its own tests: benchmarks, fuzzers, mutants, pictures and the soak run."""
