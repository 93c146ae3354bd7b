"""The version of the package. It is a constant, because a bundled or copied package has no metadata."""

__version__ = "0.4.0"  # the build reads it from this line
