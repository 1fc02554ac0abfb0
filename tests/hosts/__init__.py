"""`swarm add`, `--node ssh://` and `--no-sandbox`, on hosts with real sshd servers."""
