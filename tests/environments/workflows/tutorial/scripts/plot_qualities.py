"""Plots a histogram of the variants' qualities, identically on every run."""

import matplotlib.figure
import pysam

(calls,), (plot,) = snakemake.input, snakemake.output  # noqa: F821
qualities = [variant.qual for variant in pysam.VariantFile(calls)]
assert qualities, "no variant was called"

matplotlib.rcParams["svg.hashsalt"] = "qualities"
figure = matplotlib.figure.Figure()
figure.add_subplot().hist(qualities)
figure.savefig(plot, metadata={"Date": None})
