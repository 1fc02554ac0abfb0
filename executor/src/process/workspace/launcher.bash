# Runs the command lines of one job, one after the other, so that they share a sandbox.
#
# Arguments: the working directory, its name for $PWD, the umask, how many seconds to wait for
# background processes, a non-empty word if no variable of the job changes what a shell does, and
# any number of NAME=VALUE for the commands alone.
#
# A request on standard input has three fields, each ended by NUL: quoted assignments of
# variables, the file to pipe to the command (or nothing) and the line. The response on descriptor 3 is
# the exit status, plus 256 if background processes had to be killed, plus 512 if the command left
# data in /dev/shm.
#
# bash runs with -p, so the job's exported functions and options reach its commands without
# affecting this script. Variable names have a prefix, since the job's variables are exported.

umask "$3"
# Give each command its own process group, which tells its background processes from daemons.
set -m
# Keep bash's notices about killed jobs out of the commands' standard error.
exec 4>&2 2>/dev/null
# After a timeout, every process receives SIGTERM. Exiting would kill the command immediately.
trap : TERM

shopt -s dotglob nullglob
__swarm_reserved=$'\n'$(compgen -b -k)$'\n'
set -f
IFS=:
__swarm_path=($PATH)
IFS=$' \t\n'
set +f

while IFS= read -r -d '' __swarm_variables &&
    IFS= read -r -d '' __swarm_input && IFS= read -r -d '' __swarm_line; do
    # The tracer stops each call that takes a path. `cd` makes two for each directory in its
    # argument, and `hash` a dozen, which together would be a tenth of a small command's cost.
    [[ . -ef $1 ]] || cd -P -- "$1"
    __swarm_cd_status=$?
    (
        exec 2>&4 3>&- 4>&- </dev/null
        set +m
        ((__swarm_cd_status == 0)) || cd -P -- "$1" || exit
        unset OLDPWD
        PWD=$2
        eval "export PWD $__swarm_variables"
        if [[ $__swarm_input ]]; then
            exec < <(command -p cat -- "$__swarm_input")
        fi
        # A line of plain words needs no second shell. Scripts and errors are left to that shell.
        if [[ $5 && $__swarm_line != *[!A-Za-z0-9_./,:=+@%^\ -]* ]]; then
            __swarm_words=($__swarm_line)
            __swarm_program=
            case $__swarm_words in
            echo) "${__swarm_words[@]}"; exit ;;
            /*) [[ -f $__swarm_words && -x $__swarm_words ]] && __swarm_program=$__swarm_words ;;
            '' | */* | *=*) ;;
            *)
                [[ $__swarm_reserved == *$'\n'$__swarm_words$'\n'* ]] && __swarm_path=()
                for __swarm_directory in "${__swarm_path[@]}"; do
                    [[ $__swarm_directory == /* ]] || break
                    __swarm_file=${__swarm_directory%/}/$__swarm_words
                    if [[ -f $__swarm_file && -x $__swarm_file ]]; then
                        __swarm_program=$__swarm_file
                        BASH_CMDS[$__swarm_words]=$__swarm_file
                        break
                    fi
                done
                ;;
            esac
            [[ $__swarm_program ]] && _=$__swarm_program exec "${__swarm_words[@]}"
        fi
        if (($# > 5)); then
            exec /usr/bin/env "${@:6}" "$BASH" -c -- "$__swarm_line"
        fi
        exec "$BASH" -c -- "$__swarm_line"
    ) &
    __swarm_group=$!
    # A trapped signal interrupts `wait`.
    while wait "$__swarm_group"; __swarm_status=$?; kill -0 "$__swarm_group"; do :; done

    # Process substitutions such as `>(gzip > log.gz)` finish after the shell that started them.
    __swarm_deadline=$((SECONDS + $4))
    while kill -0 -- "-$__swarm_group"; do
        if ((SECONDS >= __swarm_deadline)); then
            ((__swarm_status += 256))
            break
        fi
        command -p sleep 0.01
    done
    # The processes of other groups may have exited, and only need to be reaped.
    for ((__swarm_checks = 1; __swarm_status < 256; __swarm_checks++)); do
        kill -0 -1 || break
        if ((__swarm_checks == 20)); then
            echo "warning: the command left a daemon running, which is killed" >&4
            break
        fi
        command -p sleep 0.01
    done
    while kill -KILL -1; do
        command -p sleep 0.001
    done
    __swarm_shared=(/dev/shm/*)
    if [[ $__swarm_shared ]]; then
        if [[ $(command -p find /dev/shm -type f -size +0) ]]; then
            ((__swarm_status += 512))
        fi
        command -p find /dev/shm -mindepth 1 -delete
    fi
    echo "$__swarm_status" >&3
done
