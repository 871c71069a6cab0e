#!/bin/sh
# Runs a command in a root that has only the given bind mounts. It must be started in new mount and PID namespaces.
#
#   sandbox.sh CAPABILITY[,+CAPABILITY]... [--ro-bind|--bind SOURCE PATH]... -- COMMAND...
set -eu
capabilities=$1
shift

# The new root hides /sys in this namespace, because no source lies there.
root=/sys
mount -n -t tmpfs -o nosuid,nodev,mode=755 sandbox $root
mkdir $root/tmp
mount -n -t tmpfs -o nosuid,nodev,mode=755 sandbox $root/tmp
while [ "$1" != -- ]; do
    if [ -d "$2" ]; then mkdir "$root$3"; else : >"$root$3"; fi
    if [ "$1" = --bind ]; then access=rw; else access=ro; fi
    mount -n -o "bind,$access,nosuid,nodev" "$2" "$root$3"
    shift 3
done
mount -n -o remount,bind,ro,nosuid,nodev $root
exec unshare --root=$root --wd=/ setpriv --no-new-privs --inh-caps=-all --bounding-set="-all,+$capabilities" "$@"
