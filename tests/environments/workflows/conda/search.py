"""Starts a program of the rule's environment, as a wrapper does."""

from snakemake.shell import shell

shell("rg ripgrep {snakemake.input} > {snakemake.output}")
