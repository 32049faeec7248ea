"""The version in pyproject.toml. Reading the package's metadata would slow down every import."""

VERSION = "0.1.6"
