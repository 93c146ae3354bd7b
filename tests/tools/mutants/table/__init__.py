"""The mutants, in one module for each page of docs/reference/semantics/, sorted by their guarantees."""
