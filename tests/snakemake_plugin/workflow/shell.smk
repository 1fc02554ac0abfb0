shell.prefix("set -eu; GREETING=from-prefix; ")


envvars:
    "API_TOKEN",


NAMES = "braces long piped served settings shadowed sidecar timed".split()


rule all:
    input:
        expand("results/{name}.txt", name=NAMES),


rule settings:
    output:
        "results/settings.txt",
        "results/braces.txt",
    threads: 64
    shell:
        """
        echo $GREETING $API_TOKEN {threads} $MKL_NUM_THREADS $TMPDIR {resources.tmpdir} > {output[0]}
        echo '{{}} {{.}} {{= =}}' > {output[1]}
        """


rule sidecar:
    input:
        "genome.fa",
    output:
        "results/sidecar.txt",
    shell:
        "cat $(echo {input} | sed 's/$/.bwt/') | wc -c > {output}"


rule long:
    output:
        "results/long.txt",
    params:
        text="x" * 150_000,
    shell:
        "echo {params.text} | wc -c > {output}"


rule shadowed:
    input:
        "data/a.txt",
    output:
        "results/shadowed.txt",
    shadow:
        "minimal"
    shell:
        "cp {input} litter; cp litter {output}"


rule timed:
    output:
        "results/timed.txt",
    benchmark:
        repeat("timed.tsv", 2)
    shell:
        "echo {bench_iteration} > {output}"


rule produce:
    output:
        pipe("numbers"),
    group:
        "sorting"
    shell:
        "seq 3 > {output}"


rule consume:
    input:
        "numbers",
    output:
        temp("sorted"),
    group:
        "sorting"
    shell:
        "sort -r {input} > {output}"


rule keep:
    input:
        "sorted",
    output:
        "results/piped.txt",
    group:
        "sorting"
    shell:
        "cp {input} {output}"


rule serve:
    output:
        service("status"),
    shell:
        "echo ready > status.new; mv status.new {output}; sleep 1000; true"


rule query:
    input:
        "status",
    output:
        "results/served.txt",
    shell:
        "cp {input} {output}"
