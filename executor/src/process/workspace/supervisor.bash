# Runs one program in the submitter's own directory, and ends its processes with it.
#
# Arguments: the descriptor to read to its end first (or nothing), how many seconds to wait for
# background processes, the working directory, its name for $PWD, and the program with its arguments.
#
# Without a sandbox, this shell is a child subreaper, so every process of the program remains its
# descendant. It must never signal any other process. bash runs with -p, so the job's exported
# functions and options reach the program without affecting this script.

__swarm_gate=$1 __swarm_seconds=$2 __swarm_directory=$3 __swarm_logical_directory=$4
shift 4
if [[ $__swarm_gate ]]; then
    read -r -u "$__swarm_gate"
    exec {__swarm_gate}<&-
fi
# Keep bash's notices about killed jobs out of the program's standard error.
exec 4>&2 2>/dev/null

__swarm_kill_descendants() {
    local round children
    for ((round = 0; round < 1000; round++)); do
        children=()
        IFS=' ' read -r -a children <"/proc/$$/task/$$/children"
        ((${#children[@]})) || return
        kill -KILL "${children[@]}"
        command -p sleep 0.001
    done
}

__swarm_exit_if_orphaned() {
    local parent
    IFS=' ' read -r _ _ _ parent _ <"/proc/$$/stat"
    if ((parent != PPID)); then
        __swarm_kill_descendants
        exit 1
    fi
}

__swarm_is_terminated=
trap __swarm_is_terminated=1 TERM
trap __swarm_exit_if_orphaned CONT

# A process group of its own tells the program's background processes from daemons.
set -m
(
    exec 2>&4 4>&-
    set +m
    cd -P -- "$__swarm_directory" || exit
    unset OLDPWD
    export PWD=$__swarm_logical_directory
    exec "$@"
) <&0 &
__swarm_group=$!
set +m
exec </dev/null 3>&-
# A trapped signal interrupts `wait`, and the second call then has the status.
while kill -0 "$__swarm_group"; do
    wait "$__swarm_group"
done
wait "$__swarm_group"
__swarm_status=$?

# Process substitutions such as `>(gzip > log.gz)` finish after the shell that started them.
__swarm_deadline=$((SECONDS + __swarm_seconds))
while kill -0 -- "-$__swarm_group"; do
    if ((SECONDS >= __swarm_deadline)); then
        kill -KILL -- "-$__swarm_group"
        echo "swarm: killed background processes that were still running after $__swarm_seconds s" >&4
        ((__swarm_status)) || __swarm_status=1
        break
    fi
    command -p sleep 0.01
done
__swarm_kill_descendants
# Without a sandbox, nothing else tells the node that every process got SIGTERM, as at a shutdown.
if [[ $__swarm_is_terminated && $__swarm_gate ]]; then
    kill -KILL $$
fi
exit "$__swarm_status"
