"""Writes a random genome, and reads of three samples that differ from it."""

import pathlib
import random

GENOME_BASES = 20_000
READ_BASES = 100
READS = 2_000
VARIANTS = 30

random.seed(1)
genome = random.choices("ACGT", k=GENOME_BASES)
samples = pathlib.Path("data/samples")
samples.mkdir(parents=True)
pathlib.Path("data/genome.fa").write_text(f">I\n{''.join(genome)}\n")
for name in "ABC":
    bases = genome.copy()
    for position in random.sample(range(GENOME_BASES), VARIANTS):
        bases[position] = random.choice("ACGT")
    with (samples / f"{name}.fastq").open("w") as file:
        for number in range(READS):
            start = random.randrange(GENOME_BASES - READ_BASES)
            read = "".join(bases[start : start + READ_BASES])
            file.write(f"@{name}{number}\n{read}\n+\n{'I' * READ_BASES}\n")
