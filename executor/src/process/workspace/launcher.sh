# The counterpart of launcher.bash for images that have only a POSIX shell.
#
# Arguments: the working directory, its name for $PWD, the umask, and how many seconds to wait for
# background processes.
#
# A request on standard input is one line of three quoted words, in which "$__swarm_newline" stands
# for a line break. The words and the response are those of launcher.bash. Without a terminal, a
# POSIX shell cannot create process groups, so daemons count as background processes.

umask "$3"
__swarm_shell=$0 __swarm_directory=$1 __swarm_logical_directory=$2 __swarm_seconds=$4
__swarm_newline='
'
exec 4>&2 2>/dev/null
trap : TERM

while IFS= read -r __swarm_request; do
    eval "set -- $__swarm_request"
    (
        exec 2>&4 3>&- 4>&- <"${2:-/dev/null}"
        cd -P -- "$__swarm_directory" || exit
        unset OLDPWD
        PWD="$__swarm_logical_directory"
        eval "export PWD $1"
        exec "$__swarm_shell" -c -- "$3"
    )
    __swarm_status=$?

    __swarm_waited=0
    while kill -0 -1; do
        if [ "$__swarm_waited" -ge "$__swarm_seconds" ] || ! command -p sleep 1; then
            __swarm_status=$((__swarm_status + 256))
            break
        fi
        __swarm_waited=$((__swarm_waited + 1))
    done
    while kill -KILL -1; do :; done
    for __swarm_file in /dev/shm/* /dev/shm/.[!.]*; do
        if [ -e "$__swarm_file" ]; then
            command -p rm -rf -- "$__swarm_file"
        fi
    done
    echo "$__swarm_status" >&3
done
