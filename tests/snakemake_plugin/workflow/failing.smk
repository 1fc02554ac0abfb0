rule all:
    input:
        expand("results/{name}.txt", name=["strict", "piped", "secret", "image"]),


rule strict:
    output:
        "results/strict.txt",
    log:
        "logs/strict.txt",
    shell:
        "echo 'a line for the log' > {log}; echo 'no such gene' >&2; touch {output}; false | true"


rule broken_producer:
    output:
        pipe("numbers"),
    shell:
        "false"


rule waiting_consumer:
    input:
        "numbers",
    output:
        "results/piped.txt",
    shell:
        "cat {input} > {output}"


# The input's name, which an earlier task may have chosen, must not send `.env`.
rule secret:
    input:
        "a .env b.txt",
    output:
        "results/secret.txt",
    shell:
        "cat {input:q} $(echo vne. | rev) > {output}"


rule image:
    output:
        "results/image.txt",
    container:
        "tools.sif"
    shell:
        "touch {output}"
