from pathlib import Path

from lines import first_number

total = sum(map(first_number, snakemake.input)) * snakemake.config["factor"]
Path(snakemake.output[0]).write_text(f"{total} of {len(snakemake.input)}\n")
