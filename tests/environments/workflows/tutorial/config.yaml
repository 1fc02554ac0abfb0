samples:
  A: data/samples/A.fastq
  B: data/samples/B.fastq
  C: data/samples/C.fastq
