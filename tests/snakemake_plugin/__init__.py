"""The tests of the Snakemake executor plugin."""
