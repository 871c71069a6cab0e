#!/bin/bash
# Freezes cgroups for a limited time. It runs apart from the volume agent, so that it thaws them whatever
# happens to the agent. Between the freeze and the thaw it starts no process and needs no new memory.
#
#   guard.sh RECORD SECONDS CGROUP...   freezes, prints a line, and thaws at the end of its input or of the time
#   guard.sh RECORD                     thaws what a guard that was killed has left frozen
#
# RECORD lists the cgroups while they may be frozen.
set -u
record=$1

# set_state V2 V1: writes one of the two values to every cgroup that still exists.
set_state() {
    for cgroup in "${cgroups[@]}"; do
        if [ -e "$cgroup/cgroup.freeze" ]; then
            echo "$1" >"$cgroup/cgroup.freeze"
        elif [ -e "$cgroup/freezer.state" ]; then
            echo "$2" >"$cgroup/freezer.state"
        fi
    done
}

cgroups=("${@:3}")
trap '' PIPE
trap 'set_state 0 THAWED; : >"$record"' EXIT
if [ $# = 1 ]; then
    mapfile -t cgroups <"$record"
    exit 0
fi

printf '%s\n' "${cgroups[@]}" >"$record" || exit 1
# A container may lack the capability for this. systemd then still thaws after the agent has ended.
echo -1000 2>/dev/null >/proc/self/oom_score_adj
set_state 1 FROZEN
echo frozen
read -r -t "$2" _
